//go:build !linux

package conntrack

import (
	"context"
	"errors"
	"net/netip"
)

// Watch returns errors.ErrUnsupported.
func (Table) Watch(context.Context, []netip.Addr, func(Change), func()) error {
	return errors.ErrUnsupported
}

// Dump returns errors.ErrUnsupported.
func (Table) Dump(netip.Addr, bool) ([]Mapping, error) { return nil, errors.ErrUnsupported }

// Apply returns errors.ErrUnsupported.
func (Table) Apply([]Change, func(netip.Addr) bool) error { return errors.ErrUnsupported }

// Translate returns errors.ErrUnsupported.
func (Table) Translate([]Mapping) error { return errors.ErrUnsupported }

// Track returns errors.ErrUnsupported.
func (Table) Track([]Inbound) error { return errors.ErrUnsupported }
