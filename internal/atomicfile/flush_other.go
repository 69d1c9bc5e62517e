//go:build !linux

package atomicfile

func flushVolume(string) {}
