//go:build !linux

package discovery

import (
	"net"

	"golang.org/x/net/bpf"
)

// restrictTo does nothing: only Linux has socket filters. pion/mdns still answers only on the interfaces.
func restrictTo(bpf.Setter, []net.Interface) error { return nil }
