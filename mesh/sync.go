package mesh

import (
	"context"
	"iter"
	mrand "math/rand/v2"
	"time"

	"gatemesh/node/loop"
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

	// Merge merges one part of a delta. It may block to write to disk. behind reports that data between this part and the local
	// replica is missing. An error whose Temporary method returns true, such as a full disk, is not logged by the mesh; the
	// State logs when that condition begins and ends.
	Merge(part []byte) (behind bool, err error)

	// Changed returns a channel of capacity 1 that receives a value after local changes.
	Changed() <-chan struct{}
}

// Progress is the replication progress of a linked peer for one state.
type Progress struct {
	Peer     GatewayID
	Digest   []byte    // its last digest, read-only; nil if none arrived on this link
	DigestAt time.Time // when that arrived; zero if none did
	// Unsaved reports that some of the data described by Digest is only in the peer's memory. A State signals this with an
	// optional method Unsaved() bool.
	Unsaved bool
	// FailedDeltas counts the failed deltas in both directions since the link came up: the peer did not merge or acknowledge a
	// delta in time, or a part from the peer could not be merged here.
	FailedDeltas uint64
}

// Progress returns the progress of all linked peers with a state, in no particular order.
func (m *Mesh) Progress(state string) (all []Progress) {
	for _, x := range m.syncConns() {
		x.mu.Lock()
		if r := x.find(state); r != nil {
			all = append(all, Progress{Peer: x.link.id, Digest: r.theirs, DigestAt: r.theirsAt, Unsaved: r.unsaved, FailedDeltas: r.failures})
		}
		x.mu.Unlock()
	}
	return all
}

const (
	bulkTimeout   = 30 * time.Second // of one write
	digestPeriod  = 5 * time.Second
	spreadDelay   = 100 * time.Millisecond
	ackTimeout    = 30 * time.Second      // for the peer to acknowledge a delta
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

// spreadDigests sends digests to all peers shortly after data from a peer was merged, so that peers that lack the data can
// request it.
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
