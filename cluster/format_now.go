//go:build !nextversion

package cluster

// Format is the newest data format that this version understands. Format 2 gave the pool several prefixes.
const Format = 2
