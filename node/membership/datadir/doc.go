// Package datadir keeps what a gateway must remember beside its replicated data.
//
//	node.key       Ed25519 seed of its identity; a gateway that loses it is a new gateway
//	store/         replicated data, see package cluster
//	history/       events and traffic, see package history; it may be deleted
//	state.json     the version of the directory, and the [State]: what is pending of its membership
//	running        which process has the store open
//	flags.json     flags of the last start that succeeded
//	endpoints      after a restore: the addresses of the devices that were connected, until they have been called
//	adoption-code  code with which another cluster may adopt this gateway
//
// The store knows whether the gateway is in a cluster. A [State] says what must happen first, or keeps the gateway from
// starting. It is in one [Phase], and each [Transition] is one durable step:
//
//	         BeginJoin                FinishJoin
//	stable ─────────────► joining ────────────────► stable, as a member
//	         BeginRestore             FinishRestore
//	stable ─────────────► restored ───────────────► stable, admitted by a member that the backup knows
//	         BeginReset               FinishReset
//	any ────────────────► resetting ──────────────► stable or joining, as a new gateway; or what it was before
//	         Evict
//	any ────────────────► evicted                   does not start again before ForgetEviction
//
// A State can hold more than one of these, such as a reset that was noted during a join. Then the first of resetting,
// evicted, restored and joining rules, and the others are kept. A reset moves them, with the rest of what the gateway
// was, into a directory of its own.
package datadir
