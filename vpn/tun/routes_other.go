//go:build !linux

package tun

import "net/netip"

// OverlappingRoutes returns nothing: it is implemented only on Linux.
func OverlappingRoutes(netip.Prefix, string) ([]Use, error) { return nil, nil }

// NextHops returns nothing: only Linux has a kernel data plane.
func NextHops(string) ([]Use, error) { return nil, nil }

// OnLinkRoutes returns nothing: it is implemented only on Linux.
func OnLinkRoutes() ([]netip.Prefix, error) { return nil, nil }

// LinkAround returns nothing: only Linux has a kernel data plane.
func LinkAround(netip.Prefix) (Link, error) { return Link{}, nil }

// Peers returns nothing: only Linux has a kernel data plane.
func Peers(netip.Prefix) ([]Use, error) { return nil, nil }

// ReadHostUse returns nothing: only Linux has a kernel data plane.
func ReadHostUse(string) (HostUse, error) { return HostUse{}, nil }
