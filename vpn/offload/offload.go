// Package offload moves the packets of established flows between the network cards and the engine, past the host's IP
// stack. docs/design/flow-offload.md has the reasons.
//
//	              ┌─ kernel: conntrack, rules, routes, NAT ─ witness ─ TUN, UDP socket ─┐
//	card ─ gate ──┤                                                                     ├─ engine
//	              └─ ring ─ translate ──────────────────────────────────────────────────┘
//
//	              ┌─ witness ─ kernel: conntrack, rules, routes, NAT ─ TUN, UDP socket ─┐
//	card ◄────────┤                                                                     ├─ engine
//	              └─ packet socket ─ translate ─────────────────────────────────────────┘
//
// The package decides nothing itself. Every flow begins in the kernel, and conntrack supplies its translation. An eBPF
// program, the witness, records the packets that the kernel has let through. Each direction of a flow then gets a lease
// for packets like those. When the lease ends or the host changes, the flow returns to the kernel. Another eBPF
// program, the gate, diverts the arriving packets that have a lease to a ring.
//
// An inner flow is a TCP connection or UDP flow in the tunnel. An outer flow consists of the WireGuard datagrams of one
// endpoint.
package offload

import "time"

const (
	// Lease is how long the packets of a flow bypass the kernel after the kernel has let one through.
	Lease = 10 * time.Second
	// ShortLease replaces Lease where the kernel would not report a change that affects the flow.
	ShortLease = 800 * time.Millisecond
)

// Status is the state of an Offload.
type Status struct {
	Obstacle error // why no flow can be offloaded now; nil: flows can be
	// the host's rules whose changes the kernel does not report, so that all leases are short; "": none
	Unreported string
	Cards      []string // the interfaces whose flows can be offloaded, sorted
	Flows      int      // inner and outer flows that have a lease

	// Packets since Open. Packets that the kernel has merged count as one.
	Received, Sent uint64
	Dropped        uint64 // a ring or a card's queue was full, or the packet was damaged
}
