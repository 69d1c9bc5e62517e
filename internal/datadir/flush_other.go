//go:build !linux

package datadir

func flushVolume(string) {}
