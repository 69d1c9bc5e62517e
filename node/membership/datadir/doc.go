// Package datadir stores a gateway's local, unreplicated state.
//
//	node.key       Ed25519 seed of its identity; a gateway that loses it is a new gateway
//	store/         replicated data, see package cluster
//	history/       events and traffic, see package history; it may be deleted
//	state.json     the version of the directory, and the [State]: pending membership changes
//	running        which process has the store open
//	flags.json     flags of the last start that succeeded
//	endpoints      after a restore: the addresses of the connected devices, until handshakes are initiated
//	adoption-code  code with which another cluster may adopt this gateway
//
// The store records whether the gateway is in a cluster. A [State] records what must be completed first, or what prevents the
// gateway from starting. A State is in one [Phase], and each [Transition] is one durable step:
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
// Several phases can be pending at once, such as a reset that was recorded during a join. The order of precedence is resetting,
// evicted, restored, joining; the other phases stay pending. A reset moves them into a separate directory, together with the
// gateway's other old data.
package datadir
