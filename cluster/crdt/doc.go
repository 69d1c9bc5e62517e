// Package crdt is a replicated store of entities on Badger. Every replica has a full copy, accepts writes without
// coordination, and merges the writes of the others. The package does no networking and does not interpret entities:
// the caller declares their kinds in a [Schema], and transports the bytes of [Store.Digest], [Store.Delta] and
// [Store.Merge].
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
// Of two cells of a field, the one with the greater (generation, rank, stamp) wins everywhere. So merging is
// commutative, associative and idempotent: the cells form a CRDT. A version vector records which writes a replica has,
// so a peer can compute which cells it lacks.
//
// Read the files in this order. The first thirteen are the core:
//
//	cell.go          cells, entities, and the merge rule, [Entity.Merge]
//	encoding.go      cells as bytes, on the disk and in deltas
//	hlc.go           the hybrid logical clock that stamps cells
//	store.go         the store, and the schema that the caller declares
//	layout.go        keys in Badger, and reading them
//	tx.go            a transaction: a local write becomes a cell, and every cell is applied
//	commit.go        the committer, [Store.Run], which runs all transactions in groups
//	runs.go          how many writes of each replica the store has
//	vector.go        version vectors and digests
//	summary.go       the short form of a vector in a digest
//	dot.go           the index that finds the cells which a vector does not cover
//	delta.go         the cells that a peer lacks
//	merge.go         received deltas, and when the vector advances; cloned machines
//
// The other files each handle one special case:
//
//	unsaved.go       the disk is full, hangs or has failed
//	date.go          a wall clock shows a wrong date
//	set.go           a field that is a set, and merges by element
//	conflict.go      a write loses to a concurrent one
//	gc.go            tombstones are purged when all members have acknowledged them
//	early_purge.go   a set has more removals than an entity can hold
//	unmerged.go      the concurrent writes of an entity are too large together
//	fullsync.go      a replica returns after tombstones were purged without it
//	absence.go       which members those were purged without; late.go holds back what they have written meanwhile
//	epochs.go        replicas exchange cells only within an epoch; chain.go stores and sends the epochs
//	base.go          a replica enters a new epoch; displaced.go remembers its own writes for that
//	limit.go         a thief writes the greatest possible numbers
//	repair.go        replicas with equal vectors have different cells
//	image.go         a store is filled with converted data
//	verify.go        the disk returns other data than was written
//
// docs/design/replication.md explains why this converges and what can be lost. The simulator that tests it is in
// package cluster.
//
// Superseded cells are not kept. Two rules make that safe. A delta is read from one snapshot, and holds every stored
// cell above the receiver's vector, even cells beyond the sender's own vector. And the receiver advances its vector
// only with the last part of a complete delta, if it still has everything in the vector for which the delta was made.
//
// New generations are taken from the clock, and a tombstone is acknowledged only when the clock is beyond its
// generation. So a new generation is above all purged tombstones, unless all members had a date in the future, or the
// writer believes a date in the past. The entity can then lose to its old tombstone at a member that has not purged it.
//
// Members that have excluded each other purge at different times, so equal vectors may differ in tombstones and in
// concurrent additions until a repair spreads them.
package crdt
