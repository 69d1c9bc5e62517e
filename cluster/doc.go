// Package cluster is the replicated configuration: devices, gateways, settings,
// users, logins, tokens, shared keys and the audit log. Every gateway has a full
// copy on disk, accepts changes without asking the others, and merges theirs.
//
// The package knows nothing of networks. Replicas synchronize through four methods
// of [Store]: Digest, Delta, Merge and Changed; the caller carries the bytes.
//
// An entity (a device, a setting) consists of cells, one for each field:
//
//	entity   kind + ID              device/<key>, gateway/<node>, setting/<name> …
//	cell     field, value           only the winner of each field is stored
//	         generation             creations and deletions: odd exists, even deleted
//	         rank, stamp            decide which of two cells of a generation wins
//	         replica, seq           the dot: who wrote it, and the number of the write
//	         supersedes             stamps of the writes that its writer had seen
//
// Of two cells of a field, the one with the greater (generation, rank, stamp) wins
// everywhere. So merging is commutative, associative and idempotent: the cells form
// a CRDT. A version vector says which writes a replica has, and so which cells
// another one lacks.
//
// Where to look:
//
//	layout.go        keys in Badger          merge.go        received deltas
//	cell.go          cells, merge rule       fullsync.go     after a long absence
//	tx.go            transactions            gc.go           purging tombstones
//	commit.go        the committer, Run      conflict.go     lost concurrent writes
//	delta.go         what a peer lacks       eviction*.go    who is a member
//
// docs/replication.md explains why this converges, what can be lost, and how
// evictions, tokens and keys survive a partition.
package cluster
