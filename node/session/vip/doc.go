// Package vip keeps each virtual IP address assigned to exactly one gateway of its network segment, the holder.
//
// Heartbeats carry a [Claim] for each address that a gateway holds or can hold. From the claims, every gateway computes the same
// holder and the same order of successors ([Status]). If heartbeats do not arrive, ARP or neighbour discovery decides ([Frame]):
// a gateway probes before it takes an address, and a running holder responds with an announcement.
//
//	      first in line, and no holder is known            nobody objects
//	idle ───────────────────────────────────────► probing ───────────────► holding ◄──┐ nobody objects
//	 ▲  first in line, and the holder leaves: holding at once               │   │     │
//	 │                                                                      │   └► in doubt, after a stall
//	 └──────────────────── another one holds it, or this one is unfit ──────┘
//
// The kernel keeps responding for an address even if the process is killed or stopped, so the address has a limited [Lifetime].
package vip
