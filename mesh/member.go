package mesh

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"crypto/sha256"
	"encoding/hex"
	"net/netip"
	"slices"
	"time"

	"gatemesh/node/loop"
)

// GatewayID identifies a gateway: the first 16 bytes of the SHA-256 of its Ed25519 public key.
type GatewayID [16]byte

// IDOf returns the ID of the holder of key.
func IDOf(key ed25519.PublicKey) GatewayID {
	sum := sha256.Sum256(key)
	return GatewayID(sum[:16])
}

// String returns 32 hexadecimal digits.
func (id GatewayID) String() string { return hex.EncodeToString(id[:]) }

// Compare orders IDs like [bytes.Compare].
func (id GatewayID) Compare(other GatewayID) int { return bytes.Compare(id[:], other[:]) }

// parseID is the inverse of String and accepts no other form.
func parseID(s string) (GatewayID, bool) {
	var id GatewayID
	if len(s) != hex.EncodedLen(len(id)) {
		return GatewayID{}, false
	}
	if _, err := hex.Decode(id[:], []byte(s)); err != nil || id.String() != s {
		return GatewayID{}, false
	}
	return id, true
}

// Status is the status of a member as seen by this gateway.
type Status uint8

// The values of Status; the third is [Left].
const (
	Alive  Status = 1 // linked, or alive in serf and not declared down here
	Failed Status = 2 // neither
)

// Left is both a Status (the member has announced that it leaves the cluster) and the EventKind that reports this status.
const Left = 3

// String returns alive, failed or left.
func (s Status) String() string {
	switch s {
	case Alive:
		return "alive"
	case Failed:
		return "failed"
	case Left:
		return "left"
	}
	return "unknown"
}

// Member is another gateway, as this one sees it.
type Member struct {
	ID            GatewayID
	Key           ed25519.PublicKey // nil until the first link
	Name, Version string
	Addr          netip.AddrPort // its advertised listen address
	Status        Status
	Linked        bool          // a link to it is up
	Relay         GatewayID     // the member that relays the link; zero if the link is direct or absent
	Exited        bool          // Failed and known not to run: it said goodbye, or its host refuses connections
	Stopped       bool          // Exited after a goodbye, not by a crash
	Protocol      uint          // version of the protocol on the link; 0 without a link
	Synced        bool          // all state that it had when the link came up is merged
	RTT           time.Duration // smoothed; 0 if not measured
	Heartbeat     []byte        // payload of its last heartbeat; read-only
	HeartbeatAge  time.Duration // time since that heartbeat
	Since         time.Time     // when Status last changed
}

// EventKind is the kind of an Event.
type EventKind uint8

// The values of EventKind; the third is [Left]. The first event for a member is Up, and two Up events are always separated by
// Down or Left.
const (
	Up        EventKind = 1 // a link to it is authenticated
	Down      EventKind = 2 // the failure detector declared it dead, or it announced its shutdown
	Heartbeat EventKind = 4 // a heartbeat with a payload arrived
	Synced    EventKind = 5 // every state was exchanged completely over a new link
	// Stalled means that this process was suspended for more than a second. All links are closed and reestablished, so every
	// peer gets another Synced event, or a Down event.
	Stalled EventKind = 6
	// RefusedByPeer means that a member refuses this gateway, because this gateway was evicted or is suspended until it is
	// admitted again.
	RefusedByPeer EventKind = 7
)

// String returns the kind in lower case.
func (k EventKind) String() string {
	switch k {
	case Up:
		return "up"
	case Down:
		return "down"
	case Left:
		return "left"
	case Heartbeat:
		return "heartbeat"
	case Synced:
		return "synced"
	case Stalled:
		return "stalled"
	case RefusedByPeer:
		return "refused by peer"
	}
	return "unknown"
}

// Event reports a change of a member, or of this gateway.
type Event struct {
	Kind    EventKind
	Member  Member        // zero for Stalled; only ID and Key for RefusedByPeer
	Gap     time.Duration // for Stalled: how long this process did not run
	Evicted bool          // for RefusedByPeer: evicted permanently
	Removed bool          // with Evicted: see ErrRemoved
	Cause   []byte        // for RefusedByPeer: what the peer's Config.ExclusionCause returned; may be nil
}

// maxEvents bounds the event queue. When the queue is full, Heartbeat events are dropped; the next heartbeat supersedes them
// anyway.
const maxEvents = 4096

// queueEvent queues an event about p. The caller holds m.mu.
func (m *Mesh) queueEvent(k EventKind, p *peer) {
	if m.cfg.Events == nil || k == Heartbeat && len(m.events) >= maxEvents {
		return
	}
	m.events = append(m.events, Event{Kind: k, Member: p.member(time.Now())})
	loop.Wake(m.eventsReady)
}

// deliverEvents calls Config.Events for each queued event, in order.
func (m *Mesh) deliverEvents(ctx context.Context) error {
	for loop.Wait(ctx, m.eventsReady, nil) {
		m.mu.Lock()
		events := m.events
		m.events = nil
		m.mu.Unlock()
		for _, e := range events {
			m.cfg.Events(e)
		}
	}
	return ctx.Err()
}

// Members returns all other members, ordered by ID.
func (m *Mesh) Members() []Member {
	now := time.Now()
	m.mu.Lock()
	list := make([]Member, 0, len(m.peers))
	for _, p := range m.peers {
		list = append(list, p.member(now))
	}
	m.mu.Unlock()
	slices.SortFunc(list, func(a, b Member) int { return bytes.Compare(a.ID[:], b.ID[:]) })
	return list
}
