//go:build !linux

package node

import (
	"context"
	"net/netip"
)

// probeNetwork cannot ask here, so the devices' answers alone decide.
func probeNetwork(context.Context, []netip.Addr) bool { return true }
