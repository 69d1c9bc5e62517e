//go:build nextversion

package mesh

// For tests of mixed versions.
const protoMax = 9
