// Package network tells the engine where packets go, and which may pass. Each part follows one source, and none knows of
// the others:
//
//	members of the mesh      ─► Trunks ─► which gateways have a tunnel to this one
//	the session table        ─► Owners ─► which of them serves a device
//	networks, probes, health ─► Exits  ─► which of them reach a network, nearest first
//	rules, tags              ─► Rules  ─► the compiled filter
//	branches, networks       ─► Host   ─► the kernel's routes and NAT
//
// docs/networks.md says what administrators see of it.
package network
