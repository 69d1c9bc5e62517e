// Package dns is the two name servers of a gateway.
//
//	device ─► engine ─► query ─┬─ UDP ───────────┬─► inside ─┬─ hosts: devices and gateways, from memory
//	                           └─ TCP: tcpStack ─┘           └─ forwarder ─► resolvers, or the gateway that reaches them
//
//	anybody ─► --dns, UDP and TCP ─► publicZone: the healthy gateways, and nothing else
//
// The inside server has no socket: the engine hands it packets. So it is the same in both data planes, and takes no port
// from a resolver on the gateway's host. Names in this package are in lower case and end in a dot.
package dns
