//go:build !linux

package probe

import (
	"context"
	"net/netip"
)

// Neighbours is not supported on this system and returns true. Whether the gateway is cut off is then judged only by
// the responses of its devices.
func Neighbours(context.Context, []netip.Addr) bool { return true }
