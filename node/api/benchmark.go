package api

import (
	"regexp"
	"slices"
)

// BenchmarkTag is the tag of the devices that `gatemesh bench` adds.
const BenchmarkTag = "gatemesh-bench"

var benchmarkDevice = regexp.MustCompile(`^bench-[a-z2-7]{6}-[0-9]+$`)

// IsBenchmarkDevice reports whether a device has both the name and the tag that `gatemesh bench` gives to its devices.
func IsBenchmarkDevice(name string, tags []string) bool {
	return slices.Contains(tags, BenchmarkTag) && benchmarkDevice.MatchString(name)
}
