//go:build !linux

package node

// checkOwner returns nil: the service has a dedicated user only on Linux.
func checkOwner(_, _ string) error { return nil }
