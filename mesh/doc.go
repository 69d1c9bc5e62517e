// Package mesh connects the gateways of a cluster. It authenticates them, detects failures,
// replicates states and admits new members.
//
// The package is independent of the data that it carries: replicated data implements [State], [Config.Admit] decides who is a
// member, and [Config.Heartbeat] supplies the payload of heartbeats.
//
//	            one port, TCP and UDP
//	UDP ───────────────────────────────► serf (gossip membership)
//	TCP ─ first byte ─┬─ 0x16: TLS 1.3 ─┬─ gatemesh-link/1   between members: control, bulk
//	                  │                 ├─ gatemesh-join/1   a newcomer with a key or token
//	                  │                 ├─ gatemesh-login/1  a newcomer with an administrator's password
//	                  │                 └─ gatemesh-adopt/1  another cluster that adopts this gateway
//	                  └─ other ─────────► serf (push/pull)
//
// Each pair of members has one link, which consists of two TLS connections. The control connection carries heartbeats and small
// messages, and the bulk connection carries states, so a large transfer never delays a heartbeat. Both ends prove their Ed25519
// keys and use the newest protocol version that both support.
//
// Two members that cannot reach each other run these connections through a relay: a third member that is linked to both. The
// relay cannot read the traffic. The two members keep dialing each other, and a direct link replaces the relayed link.
//
// # Failure detection
//
// serf discovers members, but takes seconds to detect a failure. Links detect it faster:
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
// [Down] is reported quickly and may be a false positive, so reactions to it must be safe if the peer still runs. A member that
// is down is redialed forever.
package mesh
