// Package cluster is the replicated configuration: devices, gateways, settings, users, logins, tokens, shared keys and
// the audit log. Every gateway has a full copy on disk, accepts changes without coordination, and merges the changes of
// the others.
//
// The package does no networking. Replicas synchronize through four methods of [Store]: Digest, Delta, Merge and
// Changed; the caller transports the bytes.
//
// Package crdt does the storing and merging; read its documentation first. This package gives the entities their
// meaning. Package model has the types, parsers and checks that need no store.
// Each kind of entity is declared once, in the file that reads and writes it:
//
//	kind.go          what a declaration says; fields are secret unless they are marked public
//	store.go         the store, local indexes, transactions
//	snapshot.go      the copy in memory from which gateways, admissions, settings, networks and keys are read
//	user.go          a typical kind
//	audit*.go        the audit log
//	epoch.go         evictions and new keys begin an epoch; membership.go says who is a member
//	device_table.go  what a handshake reads
//	branch.go        which networks behind devices are routed; standby_write.go checks a standby router
//	by_hand.go       what was tightened by hand, and stays so when a configuration file is applied
//	added_again.go   a removal by hand wins over a concurrent addition
//	device_return.go what a configuration file does with a removed device; device_removal.go, what a restore does
//
// docs/design/replication.md explains why this converges, what can be lost, and how
// evictions, tokens and keys survive a partition.
package cluster
