//go:build !linux

package node

import (
	"context"
	"net/netip"
)

// probeNetwork is not supported on this system and returns true. Whether the gateway is cut off is then judged only by
// the responses of its devices.
func probeNetwork(context.Context, []netip.Addr) bool { return true }
