// Package crdt is a replicated store of entities on Badger. Every replica has a full copy, accepts writes without asking the
// others, and merges theirs. The package knows neither the network nor what the entities mean: its user declares their kinds
// in a [Schema], and carries the bytes of [Store.Digest], [Store.Delta] and [Store.Merge] between the replicas.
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
// Read the files in this order. The first nine are the core:
//
//	cell.go          cells, entities, and the merge rule, [Entity.Merge]
//	hlc.go           the hybrid logical clock that stamps cells
//	schema.go        what the user of the package declares
//	layout.go        keys in Badger, and reading them
//	tx.go            a transaction: a local write becomes a cell, and every cell is applied
//	commit.go        the committer, [Store.Run], which runs all transactions (in groups: group_commit.go)
//	vector.go        version vectors and digests
//	delta.go         the cells that a peer lacks
//	merge.go         received deltas, and when the vector advances
//
// Each of the others handles one further case:
//
//	conflict.go      a write loses to a concurrent one
//	gc.go            tombstones are purged when all members have acknowledged them (gc_ack.go)
//	fullsync.go      a replica returns after tombstones were purged without it
//	clockskew.go     a cell is stamped far in the future; clockstep.go: the wall clock is set back
//	incarnation.go   a running machine was cloned
//	unsaved.go       the disk is full
//	repair.go        replicas with equal vectors have different cells
//
// docs/replication.md explains why this converges and what can be lost. The simulator that tests it is in package cluster.
package crdt
