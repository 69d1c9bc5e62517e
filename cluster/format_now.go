//go:build !nextversion

package cluster

// Format is the newest data format that this version understands. Format 2 gave the pool several prefixes, format 3
// the cluster several WireGuard keys, format 4 devices their details, format 5 users one-time codes and devices an owner,
// format 6 the cluster networks, rules and tags.
const Format = 6
