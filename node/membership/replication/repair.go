package replication

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/api"
)

// Calls between two gateways whose replicas differ although they have the same changes. The one that starts compares
// the hashes of all buckets, fetches the cells of those that differ, and then has the other one do the same.
const (
	kindBuckets = "buckets" // returns the hashes of all buckets
	kindPage    = "page"    // returns the cells of some buckets, page by page
	kindRepair  = "repair"  // fetches from the caller what differs
)

const (
	repairTimeout = 10 * time.Minute
	maxCursor     = 512 // bytes of a page's Next
)

var (
	errMalformed = errors.New("malformed exchange of data")
	errRunning   = errors.New("an exchange is under way already")
)

// pageRequest is the body of kindPage.
type pageRequest struct {
	Buckets []byte `cbor:"1,keyasint"`
	After   []byte `cbor:"2,keyasint,omitempty"`
}

// page is its answer.
type page struct {
	Part []byte `cbor:"1,keyasint"`
	Next []byte `cbor:"2,keyasint,omitempty"` // none: that was all
}

// Repair exchanges with a peer the cells in which both differ, both ways. Of two repairs at a time the second fails.
func (m *Monitor) Repair(ctx context.Context, peer cluster.GatewayID) (r api.Resynced, err error) {
	ctx, cancel := context.WithTimeout(ctx, repairTimeout)
	defer cancel()
	if r.Buckets, r.Received, err = m.fetch(ctx, peer); err != nil {
		return r, err
	}
	b, err := m.cfg.Mesh.Call(ctx, mesh.GatewayID(peer), kindRepair, nil)
	if err == nil {
		err = cbor.Unmarshal(b, &r.Sent)
	}
	if err == nil && (r.Buckets > 0 || r.Sent > 0) {
		m.cfg.Log.Warn("replica mismatch repaired", "peer", peer, "buckets", r.Buckets, "received", r.Received, "sent", r.Sent)
	}
	return r, err
}

// fetch merges what a peer has in the buckets that differ. It returns how many differ and how many entities changed
// here.
func (m *Monitor) fetch(ctx context.Context, peer cluster.GatewayID) (differ, changed int, err error) {
	if !m.repairing.TryLock() {
		return 0, 0, errRunning
	}
	defer m.repairing.Unlock()
	b, err := m.cfg.Mesh.Call(ctx, mesh.GatewayID(peer), kindBuckets, nil)
	if err != nil {
		return 0, 0, err
	}
	theirs, err := decodeBuckets(b)
	if err != nil {
		return 0, 0, err
	}
	ours, err := m.cfg.Store.BucketHashes()
	if err != nil {
		return 0, 0, err
	}
	buckets := ours.Diff(&theirs)
	for after := []byte(nil); len(buckets) > 0; {
		b, err := m.cfg.Mesh.Call(ctx, mesh.GatewayID(peer), kindPage, encode(pageRequest{buckets, after}))
		if err != nil {
			return 0, 0, err
		}
		var got page
		if err := cbor.Unmarshal(b, &got); err != nil {
			return 0, 0, fmt.Errorf("%w: %w", errMalformed, err)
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
			return 0, 0, fmt.Errorf("%w: pages do not come in order", errMalformed)
		}
		after = got.Next
	}
	return len(buckets), changed, nil
}

func decodeBuckets(b []byte) (out cluster.BucketHashes, err error) {
	var list []uint64
	if err := cbor.Unmarshal(b, &list); err != nil || len(list) != len(out) {
		return out, fmt.Errorf("%w: buckets", errMalformed)
	}
	return cluster.BucketHashes(list), nil
}

// encode encodes a body of ours, which cannot fail.
func encode(v any) []byte {
	b, err := cbor.Marshal(v)
	if err != nil {
		panic(err)
	}
	return b
}

// Handlers returns what answers the calls of other gateways, by kind.
func (m *Monitor) Handlers() map[string]mesh.Handler {
	return map[string]mesh.Handler{kindBuckets: m.onBuckets, kindPage: m.onPage, kindRepair: m.onRepair}
}

func (m *Monitor) onBuckets(context.Context, mesh.GatewayID, []byte) ([]byte, error) {
	b, err := m.cfg.Store.BucketHashes()
	if err != nil {
		return nil, err
	}
	return encode(b[:]), nil
}

func (m *Monitor) onPage(_ context.Context, _ mesh.GatewayID, body []byte) ([]byte, error) {
	var of pageRequest
	if err := cbor.Unmarshal(body, &of); err != nil || len(of.Buckets) > len(cluster.BucketHashes{}) || len(of.After) > maxCursor {
		return nil, errMalformed
	}
	part, next, err := m.cfg.Store.RepairPage(of.Buckets, of.After)
	if err != nil {
		return nil, err
	}
	return encode(page{part, next}), nil
}

func (m *Monitor) onRepair(ctx context.Context, from mesh.GatewayID, _ []byte) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, repairTimeout)
	defer cancel()
	_, changed, err := m.fetch(ctx, cluster.GatewayID(from))
	if err != nil {
		return nil, err
	}
	return encode(changed), nil
}
