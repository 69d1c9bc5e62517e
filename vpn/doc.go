// Package vpn is the gateway's WireGuard engine: it does the handshakes with devices, encrypts and decrypts their
// packets, and moves sessions between gateways without a handshake. It speaks the unchanged protocol with stock clients
// (J. A. Donenfeld, "WireGuard: Next Generation Kernel Network Tunnel", the whitepaper, revision e2da747).
//
// The package knows nothing about clusters. Callbacks in [Config] say which devices are enrolled ([LookupFunc]) and
// which gateway answers an initiation ([SteerFunc]). The caller uses [Engine.Pause], [Engine.Drop] and
// [Engine.Initiate] when a device moves to another gateway.
//
//	UDP ─► transport  ─► index ─► decrypt ─► replay window ─► allowed IP ─► TUN      receive.go, a goroutine per busy socket
//	   └─► handshake  ─► mac1 ─► cookie ─► fair queues ─► worker ─► SteerFunc        handshake_queue.go, respond.go
//	TUN ─► allowed IP ─► session ─► encrypt ─► send deadline ─► UDP                  transmit.go, a goroutine per busy queue
//	timers: retransmit, keepalive, new handshake, expiry                             timers.go
//	events, in their order ─► Config.Notify                                          config.go
//
// A session begins with an initiation of the device or a call of Initiate:
//
//	           initiation accepted            first transport message
//	(nothing) ────────────────────► unconfirmed ──────────────► confirmed ─► new handshake after 120 s
//	     │                               │ 180 s                 ▲   │
//	     │ Initiate                      ▼           response    │   │ Drop, device removed, or 540 s without new keys
//	     └──────────► initiating ─ 90 s ─► (nothing)             │   ▼
//	                       └─────────────────────────────────────┘  (nothing)
//
// The source address of an unconfirmed initiation is only a candidate: the response goes there, but data keeps going to
// the confirmed address until a packet proves possession of the new keys.
//
// Locks are never held across a callback or a system call. Lock order: peer.mu before any other lock, and
// importedSessions.mu before opener.mu. Engine.mu, handshakeQueue.mu and Engine.life are held alone. As an exception,
// Reopen opens the port under Engine.life.
//
// On Linux, a packet is encrypted or decrypted in place, and copied only when a super-packet of the TUN is split. If the
// bind or the TUN lacks the batch functions, the portable ones of the wireguard module are used for it. All code
// between the two is the same in both cases.
//
//	UDP_GRO: datagrams of one sender side by side ─► decrypted in place ─► BatchWriter ─► vnet header, pieces ─► writev
//	UDP_SEGMENT: messages side by side ◄─ encrypted in place ◄─ Splitter ◄─ vnet header, super-packet ◄─ read
//
// The send deadline is compared after encryption, so a process that was stopped sends nothing when it continues. It
// does not apply to trunks, because no third gateway has their keys.
//
// docs/design/engine.md explains floods, trunks, overload and the transfer of sessions. testdata/rules.md lists every
// rule of the protocol with its file and tests.
//
// A packet from a device to a server behind another gateway passes these functions:
//
//	transport in receive.go      decrypts the message
//	fromDevice in forward.go     checks the source address, runs the filter, and finds the next hop
//	exitHop in exits.go          picks the flow's exit, or the device's exit for a new flow
//	sendTrunk in trunk_batch.go  encrypts the packet for that gateway, with other small packets of the batch
//	fromGateway in forward.go    writes the packet to the TUN interface there
//	fromHost in forward.go       routes the reply to the device's current serving gateway
//
// Further subjects:
//
//	backup_peer.go  what a backup peer may do
//	proxy.go        datagrams for a device's serving gateway
//	meter.go        a device's rate and totals
//	quality.go      loss and round trip
//	flow_count.go   the counts for the flow log
//	speed_limit.go  speed limits
//	overload.go     whose packets are dropped under overload
package vpn
