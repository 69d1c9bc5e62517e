//go:build !linux

package node

// checkOwner returns nil: only Linux has a service with a user of its own.
func checkOwner(_, _ string) error { return nil }
