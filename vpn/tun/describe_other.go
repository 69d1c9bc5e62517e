//go:build !linux

package tun

// hostSections returns nothing: only on Linux does the gateway change its host.
func hostSections(Host) []section { return nil }
