package replication

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/api"
)

// Kinds of calls that repair replicas with the same changes but different data. The initiator compares the hashes of
// all buckets, fetches the cells of the buckets that differ, and then asks the peer to do the same.
const (
	kindBuckets mesh.Method[struct{}, []uint64] = "buckets" // returns the hashes of all buckets
	kindPage    mesh.Method[pageRequest, page]  = "page"    // returns the cells of some buckets, page by page
	// makes the receiver fetch the differing cells from the caller
	kindRepair mesh.Method[struct{}, int] = "repair"
)

const (
	repairTimeout = 10 * time.Minute
	maxCursor     = 512 // maximum size of page.Next in bytes
)

var (
	errMalformed = errors.New("malformed repair message")
	errRunning   = errors.New("a repair is already running")
)

// pageRequest is the body of kindPage.
type pageRequest struct {
	Buckets []byte `cbor:"1,keyasint"`
	After   []byte `cbor:"2,keyasint,omitempty"`
}

func (r *pageRequest) Valid() bool {
	return len(r.Buckets) <= len(cluster.BucketHashes{}) && len(r.After) <= maxCursor
}

// page is the answer to a kindPage.
type page struct {
	Part []byte `cbor:"1,keyasint"`
	Next []byte `cbor:"2,keyasint,omitempty"` // empty on the last page
}

// Repair exchanges the differing cells with a peer, in both directions. It fails if another repair is running.
func (m *Monitor) Repair(ctx context.Context, peer gateway.ID) (r api.Resynced, err error) {
	ctx, cancel := context.WithTimeout(ctx, repairTimeout)
	defer cancel()
	if r.Buckets, r.Received, err = m.fetch(ctx, peer); err != nil {
		return r, err
	}
	r.Sent, err = kindRepair.Call(ctx, m.cfg.Mesh, peer, struct{}{})
	if err == nil && (r.Buckets > 0 || r.Sent > 0) {
		m.cfg.Log.Warn("replica mismatch repaired",
			"peer", peer, "buckets", r.Buckets, "received", r.Received, "sent", r.Sent)
	}
	return r, err
}

// fetch merges the peer's cells from the buckets that differ. It returns the number of differing buckets and the number
// of entities that changed locally.
func (m *Monitor) fetch(ctx context.Context, peer gateway.ID) (differ, changed int, err error) {
	if !m.repairing.TryLock() {
		return 0, 0, errRunning
	}
	defer m.repairing.Unlock()
	theirs, err := kindBuckets.Call(ctx, m.cfg.Mesh, peer, struct{}{})
	if err != nil {
		return 0, 0, err
	}
	if len(theirs) != len(cluster.BucketHashes{}) {
		return 0, 0, fmt.Errorf("%w: buckets", errMalformed)
	}
	ours, err := m.cfg.Store.BucketHashes()
	if err != nil {
		return 0, 0, err
	}
	buckets := ours.Diff((*cluster.BucketHashes)(theirs))
	for after := []byte(nil); len(buckets) > 0; {
		got, err := kindPage.Call(ctx, m.cfg.Mesh, peer, pageRequest{buckets, after})
		if err != nil {
			return 0, 0, err
		}
		some, err := m.cfg.Store.RepairCells(got.Part)
		if err != nil {
			return 0, 0, err
		}
		changed += some
		if len(got.Next) == 0 {
			break
		}
		if slices.Compare(got.Next, after) <= 0 {
			return 0, 0, fmt.Errorf("%w: pages are out of order", errMalformed)
		}
		after = got.Next
	}
	return len(buckets), changed, nil
}

func (m *Monitor) onBuckets(context.Context, gateway.ID, struct{}) ([]uint64, error) {
	b, err := m.cfg.Store.BucketHashes()
	return b[:], err
}

func (m *Monitor) onPage(_ context.Context, _ gateway.ID, of pageRequest) (page, error) {
	part, next, err := m.cfg.Store.RepairPage(of.Buckets, of.After)
	return page{part, next}, err
}

func (m *Monitor) onRepair(ctx context.Context, from gateway.ID, _ struct{}) (int, error) {
	ctx, cancel := context.WithTimeout(ctx, repairTimeout)
	defer cancel()
	_, changed, err := m.fetch(ctx, from)
	return changed, err
}
