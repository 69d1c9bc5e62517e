//go:build !linux

package command

func isVolatile(string) bool { return false }
