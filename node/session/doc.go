// Package session keeps every device served by exactly one gateway.
//
// A device may send to any gateway. For each handshake initiation, steering decides which gateway responds, and forwards the
// initiation there. Once the device has confirmed its keys, that gateway writes a row to the replicated session table and copies
// the keys to a successor. If the gateway dies, the successor continues with the same keys, without a handshake. A draining
// gateway transfers its devices to their successors in the same way.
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
// An active gateway sends and receives. A passive one still receives, because the claiming gateway may fail to reach the device.
// If two gateways claim a device at once, both order the rows by (Epoch, Owner), and the lower one yields.
//
// A gateway sends no datagram unless its heartbeat ran within the last 500 ms (see fence), so it has stopped sending before
// others take over its devices. A gateway that may itself be cut off claims nothing until it has received something (see
// partitionState). If it takes devices wrongly anyway, their owners get them back by a re-handshake (see rehandshakes).
package session
