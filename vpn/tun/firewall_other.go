//go:build !linux

package tun

import "net/netip"

// BlockingChains returns ErrUnsupported.
func BlockingChains(string, []netip.Prefix) ([]string, error) { return nil, ErrUnsupported }
