// Package offload moves the packets of established flows between the network cards and the engine, past the host's IP
// stack. docs/design/engine.md has the reasons.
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
//
// A lease covers only packets for which the kernel would decide as it did for the recorded ones:
//
//   - No larger than the largest recent one, so that the kernel fragments or refuses, without a copy of its MTU logic.
//   - With the same hop limit and DSCP, so that an expiring packet gets its ICMP error, and a packet whose header a
//     rule would rewrite does not match.
//   - From the same card and Ethernet address, so that the reverse path filter and rules on interfaces hold.
//   - Without options, fragments, SYN, FIN, RST or URG, so that conntrack follows the connection.
//
// The gate decides once for each packet. A socket filter with a separate drop would decide twice, and would lose or
// duplicate a packet if a lease ended in between. The gate compares the lease with the clock itself, and the kernel
// removes the programs with the process, so the flows of a stopped or killed process return to the kernel.
//
// Conntrack misses the offloaded packets. A flow's entry is made liberal, or the connection would hang when it returns
// to the kernel. Conntrack also shortens an entry's life while data is unacknowledged, and the acknowledgement may be
// offloaded. So the entry gets its full lifetime again after each segment that went through the kernel, and when the
// flow is retired. That stops when one end has been silent for longer than a lease, so that a dead connection expires.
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
