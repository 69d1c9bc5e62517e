// Package session keeps every device served by exactly one gateway.
//
// A device may send to any gateway. Steering decides for each handshake initiation which gateway answers it, and passes
// it on. When the device has confirmed its keys, its gateway writes a row to the replicated session table and copies
// the keys to a successor. If that gateway dies, the successor continues under the same keys, without a handshake. A
// gateway that drains gives its devices to their successors in the same way.
//
// The ownership of a device, as one gateway sees it:
//
//	┌──────┐  failover, keys not held              confirmed here  ┌────────┐
//	│      ├───────────────────────► initiating ──────────────────►│        │◄─── failover, keys held
//	│      │◄──────────────────────────┘ taken by another          │        │
//	│      │                                                       │        │
//	│ none │  confirmed by another           claimed by another    │ active │
//	│      │◄──────────────────────── passive ◄────────────────────┤        │
//	│      │                             └────────────────────────►│        │  device still sends here,
//	│      │  confirmed by another         given to a successor    │        │  or the other gateway let go:
//	│      │◄────────────────────── transferred ◄──────────────────┤        │  new handshake
//	└──────┘                             └────────────────────────►└────────┘
//
// An active gateway sends and receives. A passive one only receives: the other gateway may fail to reach the device.
// Two gateways that claim a device at once see the same order of their rows, (Epoch, Owner), and the lesser gives way.
//
// No datagram leaves unless this gateway's heartbeat ran within the last 500 ms, see fence.go. So a gateway that others
// take for dead is silent before they take its devices over. One that may itself be deaf or cut off claims nothing
// until it has heard something, see isolation.go; and owners recall what such a gateway took all the same, see recall.go.
package session
