//go:build !linux

package offload

import (
	"context"
	"errors"
	"log/slog"

	"golang.zx2c4.com/wireguard/conn"

	"gatemesh/vpn"
)

// Offload exists only on Linux.
type Offload struct{ vpn.Offload }

// Open fails.
func Open(*slog.Logger) (*Offload, error) { return nil, errors.New("it needs Linux") }

// Bind returns nil.
func (*Offload) Bind() conn.Bind { return nil }

// Run does nothing.
func (*Offload) Run(context.Context) {}

// Status returns the zero Status.
func (*Offload) Status() Status { return Status{} }

// Close does nothing.
func (*Offload) Close() error { return nil }
