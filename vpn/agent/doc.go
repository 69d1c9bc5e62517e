// Package agent is the client that `gatemesh connect` runs on a device. It is wireguard-go with a supervisor that finds a
// gateway, checks that the tunnel answers, and follows the cluster's configuration.
//
//	             a ping is answered
//	searching ───────────────────────► connected: monitor, follow, measurePath
//	    ▲                                  │
//	    └──────────────────────────────────┘
//	     no gateway responds on the current session, or the device woke from sleep
//
// A device with an enrol key first fetches its configuration from a gateway's device port (device_port.go). After a failed
// search, the client queries that port to learn whether the cluster refuses the device.
//
// A [Store] persists the client's state. An [Agent] runs the tunnel between a conn.Bind and a [Network], which package host or
// package proxy implements. docs/client.md describes the behaviour for users.
package agent
