//go:build !linux

package tun

import "net/netip"

// BlockingChains returns ErrUnsupported.
func BlockingChains(string, []netip.Prefix) ([]string, error) { return nil, ErrUnsupported }

// DroppedFlows returns 0.
func DroppedFlows(string) uint64 { return 0 }
