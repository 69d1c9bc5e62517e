//go:build !linux

package poll

// WakeMonitor does nothing: this system uses no raw system calls.
func WakeMonitor() {}
