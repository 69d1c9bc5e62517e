//go:build !linux

package node

import (
	"context"
	"net/netip"
)

// probeNetwork is not supported here and returns true, so only the devices' responses decide.
func probeNetwork(context.Context, []netip.Addr) bool { return true }
