//go:build !linux

package rpc

import "time"

// bootClock is not implemented on this platform, so the gateway cannot check a request's deadline. The gateway still
// notices when the client disconnects at that deadline.
func bootClock() (name string, now time.Duration) { return "", 0 }
