package mesh

import (
	"bytes"
	"context"
	"fmt"
	"iter"
	mrand "math/rand/v2"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
)

// State is data that all members replicate. Merge must be commutative, associative and idempotent,
// because parts arrive late, repeatedly and in any order (a delta-state CRDT). Methods may be
// called from several goroutines.
type State interface {
	// Digest describes what this replica has, in at most 64 KiB. Replicas with equal digests are
	// equal. The caller only reads the result.
	Digest() []byte

	// Delta yields everything that a replica with the given digest lacks, in parts of at most 256
	// KiB, which the caller owns. A nil digest stands for an empty replica. An error ends the
	// sequence.
	Delta(digest []byte) iter.Seq2[[]byte, error]

	// Merge merges one part of a delta. It may block to write to disk. The result behind is true if the local replica
	// lacks data that precedes this part. The mesh does not log an error whose Temporary method returns true, such as a
	// full disk. The State itself must log when such a condition begins and ends.
	Merge(part []byte) (behind bool, err error)

	// Changed returns a channel of capacity 1 that receives a value after local changes.
	Changed() <-chan struct{}
}

// Progress is the replication progress of a linked peer for one state.
type Progress struct {
	Peer     gateway.ID
	Digest   []byte    // the peer's last digest, read-only; nil if none has arrived on this link
	DigestAt time.Time // when Digest arrived; zero if no digest has arrived
	// Unsaved reports that some of the data described by Digest is only in the peer's memory. A State signals this with
	// an optional method Unsaved() bool.
	Unsaved bool
	// FailedDeltas counts the failed deltas in both directions since the link came up. An outgoing delta fails if the
	// peer does not merge it or does not acknowledge it in time. An incoming delta fails if one of its parts cannot be
	// merged.
	FailedDeltas uint64
}

// Progress returns the replication progress of the named state for all linked peers, in no particular order.
func (m *Mesh) Progress(state string) (all []Progress) {
	for _, x := range m.syncConns() {
		x.mu.Lock()
		if r := x.find(state); r != nil {
			all = append(all, Progress{
				Peer: x.link.id, Digest: r.theirs, DigestAt: r.theirsAt, Unsaved: r.unsaved, FailedDeltas: r.failures,
			})
		}
		x.mu.Unlock()
	}
	return all
}

const (
	bulkTimeout   = 30 * time.Second // timeout for one write
	digestPeriod  = 5 * time.Second
	spreadDelay   = 100 * time.Millisecond
	ackTimeout    = 30 * time.Second      // time allowed for the peer to acknowledge a delta
	maxMerges     = 4                     // concurrent merges into one state
	deltaInterval = 10 * time.Millisecond // minimum time between deltas to one peer, after a burst of deltaBurst
	deltaBurst    = 64
)

// syncConns returns the bulk connections of all links.
func (m *Mesh) syncConns() []*syncConn {
	var list []*syncConn
	for _, l := range m.links() {
		l.mu.Lock()
		if l.sync != nil {
			list = append(list, l.sync)
		}
		l.mu.Unlock()
	}
	return list
}

// pushChanges sends local changes of a state to all peers.
func (m *Mesh) pushChanges(ctx context.Context, name string) error {
	changed := m.cfg.States[name].Changed()
	for loop.Wait(ctx, changed, nil) {
		for _, x := range m.syncConns() {
			x.update(name, func(r *stateSync) { r.changed = true })
		}
	}
	return ctx.Err()
}

// spreadDigests sends digests to all peers shortly after data from a peer was merged, so that peers that lack the data
// can request it.
func (m *Mesh) spreadDigests(ctx context.Context) error {
	for loop.Wait(ctx, m.merged, nil) {
		if loop.Sleep(ctx, spreadDelay+mrand.N(spreadDelay/2)) != nil {
			return ctx.Err()
		}
		select {
		case <-m.merged:
		default:
		}
		for _, x := range m.syncConns() {
			x.update("", func(r *stateSync) { r.offer = true })
		}
	}
	return ctx.Err()
}

// Resync exchanges digests with all linked peers now. It returns when their data is merged, or with the error of ctx.
func (m *Mesh) Resync(ctx context.Context) error {
	for _, x := range m.syncConns() {
		var answers []chan struct{}
		x.update("", func(r *stateSync) {
			c := make(chan struct{})
			answers = append(answers, c)
			r.ask, r.waiters = true, append(r.waiters, c)
		})
		for _, c := range answers {
			select {
			case <-c:
			case <-x.done:
			case <-ctx.Done():
				return ctx.Err()
			}
		}
	}
	return nil
}

// digest is the body of kindDigest.
type digest struct {
	Name    string `cbor:"1,keyasint"`
	Have    []byte `cbor:"2,keyasint,omitempty"`
	Want    bool   `cbor:"3,keyasint,omitempty"` // asks the receiver to send kindEnd even if nothing is missing
	Ack     bool   `cbor:"4,keyasint,omitempty"` // the last delta is merged
	Ask     bool   `cbor:"5,keyasint,omitempty"` // asks the receiver to send its own digest if that differs
	Unsaved bool   `cbor:"6,keyasint,omitempty"` // see Progress.Unsaved
}

// part is the body of kindPart.
type part struct {
	Name string `cbor:"1,keyasint,omitempty"`
	Data []byte `cbor:"2,keyasint,omitempty"`
}

// end is the body of kindEnd.
type end struct {
	Name   string `cbor:"1,keyasint,omitempty"`
	Answer bool   `cbor:"2,keyasint,omitempty"` // answers a digest with Want
}

func parseDigest(body []byte) (digest, error) {
	var d digest
	if err := decode(body, &d); err != nil {
		return digest{}, err
	}
	if len(d.Name) > maxNameLen || len(d.Have) > maxDigest {
		return digest{}, fmt.Errorf("%w: digest out of bounds", errFrame)
	}
	return d, nil
}

func parsePart(body []byte) (part, error) {
	var p part
	if err := decode(body, &p); err != nil {
		return part{}, err
	}
	if len(p.Name) > maxNameLen || len(p.Data) > maxPart {
		return part{}, fmt.Errorf("%w: part out of bounds", errFrame)
	}
	return p, nil
}

func parseEnd(body []byte) (end, error) {
	var e end
	if err := decode(body, &e); err != nil {
		return end{}, err
	}
	if len(e.Name) > maxNameLen {
		return end{}, fmt.Errorf("%w: end out of bounds", errFrame)
	}
	return e, nil
}

// stateSync synchronizes one state with one peer.
//
//	we                                peer
//	digest (want) ───────────────────►
//	              ◄─── part … part, end (answer)
//	digest (ack)  ───────────────────►
//	              ◄─── changes since then, if any
//
// Local changes are pushed in the same way, but without the first message. At most one delta is in flight in each
// direction. The peer acknowledges a delta with its new digest, and the next delta is computed from that digest. So a
// slow peer is not overloaded, and a record that changes several times in between is sent only once.
//
// The mutex of the syncConn guards all fields.
type stateSync struct {
	name  string
	state State

	ask         bool // send our digest and request kindEnd
	ack         bool // send our digest to acknowledge the peer's delta
	offer       bool // send our digest if the peer may lack something
	periodic    bool // send our digest: the period is over
	owesEnd     bool // the peer requested kindEnd
	changed     bool // our state has changed
	digestCame  bool // a new digest arrived from the peer
	digestAsked bool // the peer's new digest asked for our digest

	known     bool      // the field theirs is valid
	theirs    []byte    // the peer's last digest
	unsaved   bool      // see Progress.Unsaved
	sent      []byte    // the last digest that we sent
	deltaBase []byte    // the peer's digest from which the last delta was computed
	stuck     bool      // the peer acknowledged a delta, but its digest is still deltaBase
	sending   bool      // a delta is being sent
	inFlight  time.Time // when the last delta was sent; zero if acknowledged
	theirsAt  time.Time // when the peer's last digest arrived
	failures  uint64    // see Progress.FailedDeltas

	sentUnsaved bool // the last digest that we sent was marked as unsaved

	merging bool // a delta from the peer is arriving
	behind  bool // Merge reported missing data
	failed  bool // Merge failed for a part
	waiters []chan struct{}
	synced  bool // a complete answer was merged
}

// onDigest records a digest of the peer.
func (r *stateSync) onDigest(d digest, now time.Time) {
	r.owesEnd = r.owesEnd || d.Want
	flying := r.sending || !r.inFlight.IsZero()
	switch {
	case d.Ack:
		r.inFlight = time.Time{}
		if r.stuck = bytes.Equal(d.Have, r.deltaBase); r.stuck {
			r.failures++
		}
	case flying && (r.sending || now.Sub(r.inFlight) < ackTimeout):
		// Ignore the digest: the peer sent it before our delta arrived, so it is about to be outdated.
		return
	default:
		if flying {
			r.failures++
		}
		r.inFlight, r.stuck = time.Time{}, false
	}
	r.theirsAt, r.unsaved = now, d.Unsaved
	r.theirs, r.known, r.digestCame, r.digestAsked = d.Have, true, true, r.digestAsked || d.Ask
}

// step is what the writer must send for a stateSync.
type step struct {
	digest         bool // our digest, with the flags below
	want, ack, ask bool
	delta          bool   // everything that the peer lacks, according to its digest
	from           []byte // the peer's digest
	end            bool   // send a kindEnd in answer to the peer's digest, after any delta
}

// nextStep returns what to send next and clears the flags that the step satisfies. The parameter ours is the current
// digest of the local state.
func (r *stateSync) nextStep(ours []byte, now time.Time) step {
	var s step
	differ := !r.known || !bytes.Equal(r.theirs, ours)
	fresh := !bytes.Equal(r.sent, ours) // the peer has not seen this digest
	s.want, s.ack, s.ask = r.ask || (r.periodic && !r.synced), r.ack, r.periodic || r.offer
	s.digest = r.ask || r.ack || r.periodic || (differ && (r.digestAsked || (fresh && (r.offer || r.digestCame))))
	r.ask, r.ack, r.offer, r.periodic, r.digestAsked = false, false, false, false, false
	if s.digest {
		r.sent = ours
	}
	if r.sending || !r.inFlight.IsZero() || !r.known {
		return s // changed, digestCame and owesEnd stay set for a later step
	}
	s.delta = differ && (r.changed || ((r.digestCame || r.owesEnd) && !r.stuck))
	s.from, s.end = r.theirs, r.owesEnd
	r.changed, r.digestCame, r.owesEnd = false, false, false
	if s.delta {
		r.deltaBase, r.sending = r.theirs, true
	}
	return s
}

// isSettled reports whether both sides have announced the digest ours, with all data saved, and no delta is under way.
func (r *stateSync) isSettled(ours []byte) bool {
	return r.synced && r.known && bytes.Equal(r.theirs, ours) && bytes.Equal(r.sent, ours) &&
		!r.unsaved && !r.sentUnsaved && !r.sending && r.inFlight.IsZero()
}

// hasWork reports whether nextStep could return anything.
func (r *stateSync) hasWork() bool {
	return r.ask || r.ack || r.offer || r.periodic || r.digestAsked ||
		((r.changed || r.digestCame || r.owesEnd) && !r.sending && r.inFlight.IsZero() && r.known)
}
