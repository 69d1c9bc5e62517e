//go:build !linux

package loop

// Host tells whether the host's interfaces, addresses or routes have changed. Only Linux has one.
type Host struct{}

// WatchHost returns nil.
func WatchHost() *Host { return nil }

// Changed says yes.
func (*Host) Changed() bool { return true }

// Close does nothing.
func (*Host) Close() {}
