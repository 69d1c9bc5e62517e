//go:build !linux

package netmon

// Monitor receives the kernel's notifications on Linux.
type Monitor struct{}

// Poll returns nil.
func Poll() *Monitor { return nil }

// Changed always returns true.
func (*Monitor) Changed() bool { return true }

// Close does nothing.
func (*Monitor) Close() {}
