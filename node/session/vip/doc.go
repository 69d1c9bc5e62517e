// Package vip keeps each virtual address at one gateway of its network segment, the holder.
//
// Heartbeats say who can hold an address and who does ([Claim]). From them every gateway computes the same holder and
// the same order of next holders ([Status]). Where heartbeats do not arrive the segment decides: a gateway probes before
// it takes an address, and a holder that runs answers with an announcement ([Frame]).
//
//	      first in line, and no holder is known            nobody objects
//	idle ───────────────────────────────────────► probing ───────────────► holding ◄──┐ nobody objects
//	 ▲  first in line, and the holder leaves: holding at once               │   │     │
//	 │                                                                      │   └► in doubt, after a stall
//	 └──────────────────── another one holds it, or this one is unfit ──────┘
//
// The kernel answers for an address also when the process is killed or stopped, so the address has a [Lifetime].
package vip
