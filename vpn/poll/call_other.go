//go:build !linux

package poll

// WakeMonitor does nothing: no calls are hidden on this system.
func WakeMonitor() {}
