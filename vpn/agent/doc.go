// Package agent is the client that `gatemesh connect` runs on a device. It is wireguard-go with a supervisor that finds a
// gateway, checks that the tunnel answers, and follows the cluster's configuration.
//
//	             a ping is answered
//	searching ───────────────────────► connected: monitor, follow, measurePath
//	    ▲                                  │
//	    └──────────────────────────────────┘
//	     no gateway answers under the session's keys, or the device has slept
//
// A device with an enrol key first gets its configuration from a gateway's device port (inquiry.go). After a failed search
// the client asks there whether the cluster refuses the device.
//
// A [Store] keeps what the client has learned. An [Agent] runs the tunnel between a conn.Bind and a [Network], which is
// package host or package proxy. docs/client.md describes the behaviour for users.
package agent
