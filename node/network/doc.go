// Package network maintains the engine's routes and packet filter. Each component tracks one source of state, independently of
// the others:
//
//	members of the mesh      ─► Trunks ─► which gateways have a tunnel to this one
//	the session table        ─► Owners ─► which of them serves a device
//	networks, probes, health ─► Exits  ─► which of them reach a network, nearest first
//	rules, tags              ─► Rules  ─► the compiled filter
//	branches, networks       ─► Host   ─► the kernel's routes and NAT
//
// See docs/networks.md for the administrator's view.
package network
