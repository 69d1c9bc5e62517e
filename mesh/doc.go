// Package mesh connects the gateways of a cluster. It authenticates them, detects failures,
// replicates states and admits new members.
//
// It does not know what it carries: replicated data implements [State], [Config.Admit] decides who
// is a member, and [Config.Heartbeat] makes the payload of heartbeats.
//
//	            one port, TCP and UDP
//	UDP ───────────────────────────────► serf (gossip membership)
//	TCP ─ first byte ─┬─ 0x16: TLS 1.3 ─┬─ gatemesh-link/1   between members: control, bulk
//	                  │                 ├─ gatemesh-join/1   a newcomer with a key or token
//	                  │                 ├─ gatemesh-login/1  a newcomer with an administrator's password
//	                  │                 └─ gatemesh-adopt/1  another cluster that adopts this gateway
//	                  └─ other ─────────► serf (push/pull)
//
// Each pair of members has one link of two TLS connections: control carries heartbeats and small
// messages, bulk carries states, so a large transfer never delays a heartbeat. Both ends prove
// their Ed25519 keys and use the newest version of the protocol that both speak.
//
// Two members that cannot reach each other run these connections through a third one that is
// linked to both, the relay. It cannot read them. They keep dialing, and a direct link replaces the
// relayed one.
//
// # Failure detection
//
// serf finds members, but takes seconds to notice a failure. The links are faster:
//
//	           link authenticated
//	  ┌──────────────────────────────────────┐
//	  ▼                                      │
//	alive ── link closed ──► dial it ─ linked ┘
//	  │                         ├── refused, and nobody can relay ─► Down, at once
//	  │                         └── no answer ─┐
//	  └── no heartbeat for max(600 ms, 4 RTT) ─┴► ask witnesses ─ one hears it ─► alive
//	                                                 └ none does, or none there ─► Down
//
// [Down] is fast and may be wrong, so reactions to it must be safe for a peer that still runs.
// A member that is down is dialed forever.
package mesh
