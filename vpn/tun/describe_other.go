//go:build !linux

package tun

// hostSections returns nil: the gateway changes the host only on Linux.
func hostSections(Host) []section { return nil }
