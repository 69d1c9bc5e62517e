// Package dns implements a gateway's two name servers: the inside server for devices in the tunnel, and the outside server for
// the cluster's public name.
//
//	device ─► engine ─► query ─┬─ UDP ───────────┬─► inside ─┬─ hosts: devices and gateways, from memory
//	                           └─ TCP: tcpStack ─┘           └─ forwarder ─► resolvers, or the gateway that reaches them
//
//	anybody ─► --dns, UDP and TCP ─► publicZone: the healthy gateways, and nothing else
//
// The inside server has no socket: the engine passes packets to it. It therefore works with both data planes, and does not
// compete for port 53 with a resolver on the host. Names in this package are lower case and end in a dot.
package dns
