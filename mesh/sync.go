package mesh

import (
	"bytes"
	"context"
	"crypto/sha256"
	"fmt"
	"iter"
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

// A Stream is a [State] in which each member writes only its own part, and writes too often for digests. A member sends
// its changes to each peer without knowing what else the peer has. [Mesh.Progress] is not kept current for a Stream.
type Stream interface {
	State

	// Mark returns the position of the last local change.
	Mark() [2]uint64

	// Since returns the local changes after a mark as parts for Merge, which the caller owns, and the mark after them.
	Since(mark [2]uint64) (parts [][]byte, next [2]uint64)
}

// Progress is the replication progress of a linked peer for one state.
type Progress struct {
	Peer     gateway.ID
	Digest   []byte    // the peer's last digest, read-only; nil if none has arrived on this link; see syncReport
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
				Peer:         x.link.id,
				Digest:       r.theirs,
				DigestAt:     r.theirsAt,
				Unsaved:      r.unsaved,
				FailedDeltas: r.failures,
			})
		}
		x.mu.Unlock()
	}
	return all
}

const (
	bulkTimeout   = 30 * time.Second      // timeout for one write
	ackTimeout    = 30 * time.Second      // time allowed for the peer to acknowledge a delta
	maxMerges     = 4                     // concurrent merges into one state
	deltaInterval = 10 * time.Millisecond // minimum time between deltas to one peer, after a burst of deltaBurst
	deltaBurst    = 64
	maxHold       = 400 * time.Millisecond // see holdsBack; a revocation must pass a cut link within a second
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

// Resync exchanges digests with all linked peers now. It returns when their data is merged, or with the error of ctx.
func (m *Mesh) Resync(ctx context.Context) error {
	for _, x := range m.syncConns() {
		var answers []chan struct{}
		x.update("", func(r *stateSync) {
			c := make(chan struct{})
			answers = append(answers, c)
			r.ask = true
			r.waiters = append(r.waiters, c)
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

// digestHash stands for a digest, which grows with the cluster. The zero value stands for none.
type digestHash [16]byte

func hashOf(digest []byte) digestHash {
	sum := sha256.Sum256(digest)
	return digestHash(sum[:])
}

// digest is the body of kindDigest.
type digest struct {
	Name     string     `cbor:"1,keyasint"`
	Have     []byte     `cbor:"2,keyasint,omitempty"`
	Want     bool       `cbor:"3,keyasint,omitempty"` // asks the receiver to send kindEnd even if nothing is missing
	Ack      bool       `cbor:"4,keyasint,omitempty"` // the last delta is merged
	Ask      bool       `cbor:"5,keyasint,omitempty"` // asks the receiver to send its own digest
	Unsaved  bool       `cbor:"6,keyasint,omitempty"` // see Progress.Unsaved
	Hash     digestHash `cbor:"7,keyasint,omitzero"`  // replaces Have
	AskWhole bool       `cbor:"8,keyasint,omitempty"` // like Ask, but a hash will not do
}

// part is the body of kindPart and kindChange.
type part struct {
	Name string `cbor:"1,keyasint,omitempty"`
	Data []byte `cbor:"2,keyasint,omitempty"`
}

// end is the body of kindEnd.
type end struct {
	Name   string     `cbor:"1,keyasint,omitempty"`
	Answer bool       `cbor:"2,keyasint,omitempty"` // answers a digest with Want
	Hash   digestHash `cbor:"3,keyasint,omitzero"`  // of the sender's digest when the delta began
}

// receipt is the body of kindReceipt.
type receipt struct {
	Name  string `cbor:"1,keyasint"`
	Count uint64 `cbor:"2,keyasint"` // of the state's kindChange frames on this connection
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
// A digest travels as a hash if the peer probably has an equal digest. A peer that does not know the hash replies with
// its whole digest, and asks for ours.
//
// The mutex of the syncConn guards all fields.
type stateSync struct {
	*replica

	digestDue
	owesEnd    bool // the peer requested kindEnd
	changed    bool // our state has changed
	digestCame bool // a new digest arrived from the peer

	known      bool       // the field theirs is valid
	theirs     []byte     // the peer's last digest
	unsaved    bool       // see Progress.Unsaved
	theirHash  digestHash // the last digest that the peer has named
	oursThen   []byte     // our digest when the peer itself last sent a digest
	sent       []byte     // the last digest that we sent
	offered    []byte     // the last digest that we sent with Ask
	deltaOf    []byte     // our digest when the last delta began
	deltaIsOwn bool       // the last delta was sent because of a local change
	deltaBase  []byte     // the peer's digest from which the last delta was computed
	stuck      bool       // the peer acknowledged a delta, but its digest is still deltaBase
	sending    bool       // a delta is being sent
	inFlight   time.Time  // when the last delta was sent; zero if acknowledged
	theirsAt   time.Time  // when the peer's last digest arrived
	failures   uint64     // see Progress.FailedDeltas

	sentUnsaved bool        // the last digest that we sent was marked as unsaved
	report      *syncReport // to be sent; nil: none
	heldSince   time.Time   // see syncConn.holdsBack
	streamSync

	merging bool // a delta from the peer is arriving
	behind  bool // Merge reported missing data
	failed  bool // Merge failed for a part
	waiters []chan struct{}
	synced  bool // a complete answer was merged
}

// digestDue holds the reasons to send our digest.
type digestDue struct {
	ask         bool // to request kindEnd
	ack         bool // to acknowledge the peer's delta
	offer       bool // to compare the replicas, if stateSync.needsOffer
	compare     bool // to compare the replicas in any case
	digestAsked bool // the peer asked for our digest
	wholeAsked  bool // the peer asked for our whole digest
	unresolved  bool // the peer sent a hash that we do not know
}

// streamSync is the part of a stateSync that only a [Stream] uses.
type streamSync struct {
	mark         [2]uint64 // our changes up to here were sent, or precede the connection; only the writer uses it
	push         bool      // we have changes after mark
	pushed       uint64    // number of kindChange frames sent
	waitingSince time.Time // since when a receipt is outstanding; zero if none is
	received     uint64    // number of kindChange frames received
	owesReceipt  bool
}

// onReceipt records that the peer has received that many changes.
func (s *streamSync) onReceipt(count uint64, now time.Time) {
	s.waitingSince = now
	if count >= s.pushed {
		s.waitingSince = time.Time{}
	}
}

// resolve returns the digest that a message carries or names. ok is false for the hash of a digest that is not known
// here.
func (r *stateSync) resolve(d digest, ours []byte) (theirs []byte, ok bool) {
	if d.Hash == (digestHash{}) {
		return d.Have, true
	}
	for _, known := range [][]byte{ours, r.deltaOf, r.sent, r.theirs} {
		if hashOf(known) == d.Hash {
			return known, true
		}
	}
	return nil, false
}

// isFlying reports whether a delta to the peer has begun, and is not acknowledged yet.
func (r *stateSync) isFlying() bool { return r.sending || !r.inFlight.IsZero() }

// onDigest records a digest of the peer. The parameter ours is the current digest of the local state.
func (r *stateSync) onDigest(d digest, ours []byte, now time.Time) {
	r.owesEnd = r.owesEnd || d.Want
	r.digestAsked = r.digestAsked || d.Ask
	r.wholeAsked = r.wholeAsked || d.AskWhole
	if r.isFlying() && !d.Ack {
		if r.sending || now.Sub(r.inFlight) < ackTimeout {
			return // the peer sent the digest before our delta arrived, so the digest is about to be outdated
		}
		r.failures++
	}
	r.inFlight = time.Time{}
	theirs, ok := r.resolve(d, ours)
	if !ok {
		r.unresolved = true
		return
	}
	r.stuck = d.Ack && bytes.Equal(theirs, r.deltaBase)
	if r.stuck {
		r.failures++
	}
	r.setTheirs(theirs, d.Unsaved, now)
	r.theirHash = hashOf(theirs)
	r.oursThen = ours
	// What we have merged since the delta began is on its way to the peer, from its author. If we sent that too, the
	// exchange would not end while others keep writing.
	if d.Ack && !d.Ask && !d.AskWhole && !bytes.Equal(ours, r.deltaOf) {
		r.offered = nil // the answer to an offer may have been ignored meanwhile
		loop.Wake(r.repairDue)
		return
	}
	r.digestCame = true
	r.offer = r.offer || (d.Ack && r.stream == nil) // the peer may have more than we have
}

// onReportedSaved records that the peer has saved our digest, according to the author of a change. That replaces neither
// an answer that the peer owes us, nor what the peer has said about that digest or about its disk.
func (r *stateSync) onReportedSaved(ours []byte, now time.Time) {
	busy := !r.synced || r.changed || r.owesEnd || r.digestCame || r.merging || r.isFlying()
	if !busy && !r.stuck && !r.unsaved && !bytes.Equal(r.oursThen, ours) {
		r.setTheirs(ours, false, now)
	}
}

func (r *stateSync) setTheirs(digest []byte, unsaved bool, now time.Time) {
	r.known = true
	r.theirs = digest
	r.theirsAt = now
	r.unsaved = unsaved
}

// step is what the writer must send for a stateSync.
type step struct {
	digest                   bool // our digest, with the flags below
	whole                    bool // the digest itself, and not its hash
	want, ack, ask, askWhole bool
	delta                    bool   // everything that the peer lacks, according to its digest
	from                     []byte // the peer's digest
	end                      bool   // send a kindEnd in answer to the peer's digest, after any delta
}

// nextStep returns what to send next and clears the flags that the step satisfies. The parameter ours is the current
// digest of the local state.
func (r *stateSync) nextStep(ours []byte) step {
	s := r.nextDigest(ours)
	if r.isFlying() || !r.known {
		return s // changed, digestCame and owesEnd stay set for a later step
	}
	s.delta = !r.peerHas(ours) && (r.changed || ((r.digestCame || r.owesEnd) && !r.stuck))
	s.from = r.theirs
	s.end = r.owesEnd
	if s.delta {
		r.sending = true
		r.deltaBase = r.theirs
		r.deltaOf = ours
		r.deltaIsOwn = r.changed
	}
	r.changed = false
	r.digestCame = false
	r.owesEnd = false
	return s
}

// nextDigest is the part of nextStep that decides about our digest.
func (r *stateSync) nextDigest(ours []byte) step {
	s := step{
		want:     r.ask || (r.compare && !r.synced),
		ack:      r.ack,
		ask:      r.compare || (r.offer && r.needsOffer(ours)),
		askWhole: r.unresolved,
	}
	replies := r.ack || r.digestAsked
	s.whole = s.want || r.unresolved || r.wholeAsked || (replies && hashOf(ours) != r.theirHash)
	s.digest = s.whole || s.ask || replies
	if s.digest {
		r.sent = ours
	}
	if s.ask {
		r.offered = ours
	}
	r.digestDue = digestDue{}
	return s
}

// peerHas reports whether the peer's last digest is the given one.
func (r *stateSync) peerHas(digest []byte) bool { return r.known && bytes.Equal(r.theirs, digest) }

// needsOffer reports whether the peer may differ from the digest ours, and has not been asked about that.
func (r *stateSync) needsOffer(ours []byte) bool {
	return !r.peerHas(ours) && !bytes.Equal(r.offered, ours)
}

// isSettled reports whether the peer has the digest ours, with all data saved on both sides, and no delta is under way.
func (r *stateSync) isSettled(ours []byte) bool {
	return r.synced && r.peerHas(ours) && !r.unsaved && !r.sentUnsaved && !r.isFlying()
}

// onlyRequests reports whether the next step would request a delta, and send nothing that the peer needs.
func (r *stateSync) onlyRequests() bool {
	return (r.ask || r.unresolved) && !r.ack && !r.wholeAsked && !(r.changed && r.known)
}

// hasWork reports whether nextStep could return anything.
func (r *stateSync) hasWork() bool {
	return r.digestDue != digestDue{} || ((r.changed || r.digestCame || r.owesEnd) && !r.isFlying() && r.known)
}
