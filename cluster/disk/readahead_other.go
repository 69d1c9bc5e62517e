//go:build !linux

package disk

func stopReadahead(string) error { return nil }
