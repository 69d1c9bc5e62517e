//go:build !linux

package loop

// Host detects changes to the host's interfaces, addresses and routes. It is implemented only on Linux.
type Host struct{}

// WatchHost returns nil.
func WatchHost() *Host { return nil }

// Changed always returns true.
func (*Host) Changed() bool { return true }

// Close does nothing.
func (*Host) Close() {}
