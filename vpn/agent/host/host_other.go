//go:build !linux

package host

import (
	"context"
	"net"

	"golang.zx2c4.com/wireguard/tun"
)

// Host cannot be opened on this system.
type Host struct{}

// Open returns ErrUnsupported.
func Open(Config) (*Host, error) { return nil, ErrUnsupported }

// Device returns nil.
func (*Host) Device() tun.Device { return nil }

// Apply returns ErrUnsupported.
func (*Host) Apply(Settings) error { return ErrUnsupported }

// Mark returns 0.
func (*Host) Mark() uint32 { return 0 }

// Resolver returns the system's resolver.
func (*Host) Resolver() *net.Resolver { return net.DefaultResolver }

// Dialer returns the system's dialer.
func (*Host) Dialer() *net.Dialer { return new(net.Dialer) }

// Run returns ErrUnsupported.
func (*Host) Run(context.Context) error { return ErrUnsupported }

// Close does nothing.
func (*Host) Close() error { return nil }
