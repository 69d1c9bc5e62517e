//go:build !linux

package tun

import (
	"context"
	"fmt"
	"net/netip"
	"runtime"

	"golang.zx2c4.com/wireguard/tun"
)

// Kernel is the kernel's data plane, which exists on Linux only so far.
type Kernel struct{ tun.Device }

// Open returns an error that wraps ErrUnsupported.
func Open(Config) (*Kernel, error) {
	return nil, fmt.Errorf("open TUN on %s: %w", runtime.GOOS, ErrUnsupported)
}

// Available returns ErrUnsupported.
func Available() error { return ErrUnsupported }

// Privileged returns false.
func Privileged() bool { return false }

// SetPrefixes returns ErrUnsupported.
func (*Kernel) SetPrefixes(_, _ []netip.Prefix, _ ...netip.Prefix) error { return ErrUnsupported }

// SetNetworks returns ErrUnsupported.
func (*Kernel) SetNetworks(Networks) error { return ErrUnsupported }

// Watch returns at once.
func (*Kernel) Watch(context.Context, func(Host)) {}

// Host returns the zero Host.
func (*Kernel) Host() Host { return Host{} }

// Paths returns ErrUnsupported.
func (*Kernel) Paths(PathQuery) ([]Path, error) { return nil, ErrUnsupported }

// Explain returns "".
func (*Kernel) Explain(Path) string { return "" }

// Overruns returns 0.
func (*Kernel) Overruns() uint64 { return 0 }
