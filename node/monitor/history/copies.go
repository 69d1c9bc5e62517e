package history

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/loop"
)

// Builds without a history ignore all three.
const (
	kindRecords mesh.Message[[]byte]             = "history"       // message: the sender's own records
	kindList    mesh.Method[blockID, []listed]   = "history-list"  // call: a blockID, for the listed blocks before it, the newest first
	kindRead    mesh.Method[readRequest, []byte] = "history-block" // call: a readRequest, for a piece of that block
)

// The history shares a connection with heartbeats, so it goes in small pieces.
const (
	sendPause   = 50 * time.Millisecond // between messages
	pieceBytes  = 32 << 10
	listLength  = 512
	callTimeout = 10 * time.Second
	fetchDelay  = 3 * time.Second // after a gateway has connected: devices come first
	fetchTries  = 5
)

type received struct {
	from    cluster.GatewayID
	records []record
}

type listed struct {
	_       struct{} `cbor:",toarray"`
	ID      blockID
	Summary summary
}

type readRequest struct {
	_      struct{} `cbor:",toarray"`
	Block  listed
	Offset int64
}

func (q *readRequest) Valid() bool { return q.Offset >= 0 && q.Offset < q.Block.Summary.Size }

// copies is what remains to be exchanged with other gateways.
type copies struct {
	missed  atomic.Bool   // a gateway has connected since the last fold, and may lack what is in the head
	damaged atomic.Bool   // a query could not read a block
	wakeup  chan struct{} // capacity 1

	mu  sync.Mutex             // guards due
	due map[mesh.GatewayID]int // gateways to fetch from, with the tries that are left
}

// Handle registers the handlers for the messages and calls of other gateways.
func (h *History) Handle(m mesh.Mux) {
	kindRecords.Handle(m, h.onRecords)
	kindList.Handle(m, h.onList)
	kindRead.Handle(m, h.onRead)
}

// OnMeshEvent follows the other gateways. It does not block.
func (h *History) OnMeshEvent(e mesh.Event) {
	switch e.Kind {
	case mesh.Up:
		h.copies.missed.Store(true)
	case mesh.Synced:
		h.copies.missed.Store(true) // a new link without a Down may have lost messages, too
		h.fetchLater(e.Member.ID, fetchTries)
	case mesh.Down, mesh.Left: // its last records may be only in our memory
		h.fetchLater(e.Member.ID, 0)
	default:
	}
}

func (h *History) fetchLater(from mesh.GatewayID, tries int) {
	h.copies.mu.Lock()
	defer h.copies.mu.Unlock()
	h.copies.due[from] = tries
	loop.Wake(h.copies.wakeup)
}

func (h *History) fetchFromAll() {
	for _, m := range h.mesh.Members() {
		if m.Linked {
			h.fetchLater(m.ID, fetchTries)
		}
	}
}

func (h *History) sendLoop(ctx context.Context) error {
	for message := range loop.Receive(ctx, h.outbox) {
		if h.broadcast(message); len(message) >= messageBytes {
			_ = loop.Sleep(ctx, sendPause)
		}
	}
	return nil
}

func (h *History) broadcast(message []byte) {
	for _, m := range h.mesh.Members() {
		_ = kindRecords.Send(h.mesh, m.ID, message) // it fetches what it has missed
	}
}

func (h *History) onRecords(from mesh.GatewayID, payload []byte) error {
	records, err := decodeRecords(payload)
	today := dayOf(h.cfg.Now())
	records = slices.DeleteFunc(records, func(r record) bool { return r.Day < today-1 || r.Day > today+1 })
	select { // not into the archive, which a fold holds for long: more urgent messages wait behind this one
	case h.inbox <- received{cluster.GatewayID(from), records}:
	default:
	}
	loop.Wake(h.wakeup)
	return err
}

func (h *History) onList(_ context.Context, _ mesh.GatewayID, before blockID) ([]listed, error) {
	if h.copies.missed.Swap(false) {
		h.fold()
	}
	return h.archive.list(before), nil
}

func (a *archive) list(before blockID) (page []listed) {
	a.mu.RLock()
	defer a.mu.RUnlock()
	for _, id := range slices.Backward(slices.SortedFunc(maps.Keys(a.blocks), blockID.compare)) {
		if id.compare(before) < 0 && len(page) < listLength {
			page = append(page, listed{ID: id, Summary: a.blocks[id]})
		}
	}
	return page
}

func (h *History) onRead(_ context.Context, _ mesh.GatewayID, q readRequest) (piece []byte, err error) {
	h.archive.mu.RLock()
	defer h.archive.mu.RUnlock()
	if h.archive.blocks[q.Block.ID] != q.Block.Summary {
		return nil, errors.New("the block has changed")
	}
	err = h.archive.withBlock(q.Block.ID, func(b *block) error {
		piece = make([]byte, min(pieceBytes, q.Block.Summary.Size-q.Offset))
		_, err := b.file.ReadAt(piece, q.Offset)
		return err
	})
	return piece, err
}

// fetchLoop gets what this gateway has missed: from one that connects, and from all every hour.
func (h *History) fetchLoop(ctx context.Context) error {
	hourly := time.NewTicker(tidyPeriod)
	defer hourly.Stop()
	for hours := 0; ; {
		select {
		case <-ctx.Done():
			return nil
		case <-hourly.C:
			if hours++; h.copies.damaged.Swap(false) || hours%24 == 0 {
				h.archive.scrub(ctx)
			}
			h.fetchFromAll()
			continue
		case <-h.copies.wakeup:
		}
		if loop.Sleep(ctx, fetchDelay) != nil {
			return nil
		}
		h.copies.mu.Lock()
		due := h.copies.due
		h.copies.due = map[mesh.GatewayID]int{}
		h.copies.mu.Unlock()
		for from, tries := range due {
			if tries == 0 {
				loop.Wake(h.untidy)
			} else if err := h.fetch(ctx, from); err != nil {
				h.cfg.Log.Debug("history not fetched", "from", from, "err", err)
				h.fetchLater(from, tries-1)
			}
		}
	}
}

// fetch merges a peer's blocks where they differ from ours, the newest first. It leaves out those of a
// third gateway that can be asked itself. One block that fails keeps no other away.
func (h *History) fetch(ctx context.Context, from mesh.GatewayID) (failed error) {
	third := map[cluster.GatewayID]bool{}
	for _, m := range h.mesh.Members() {
		third[cluster.GatewayID(m.ID)] = m.Linked && m.ID != from
	}
	for before := (blockID{Day: dayOf(h.cfg.Now()) + 2}); ; {
		page, err := call(ctx, h.mesh, from, kindList, before)
		if err != nil {
			return err
		}
		keep := h.retention()
		for _, l := range page {
			if l.ID.compare(before) >= 0 || l.ID.Day < max(keep.first, 0) {
				return failed
			}
			if before = l.ID; third[l.ID.Gateway] || !h.archive.wants(l, keep) {
				continue
			}
			if err := h.fetchBlock(ctx, from, l); errors.Is(err, mesh.ErrNotLinked) || ctx.Err() != nil {
				return err
			} else if err != nil {
				failed = err
			}
			keep = h.retention()
		}
		if len(page) < listLength {
			return failed
		}
	}
}

// wants reports whether a peer's block may add to ours, and would not be the next to go for room.
func (a *archive) wants(l listed, keep retention) bool {
	a.mu.RLock()
	defer a.mu.RUnlock()
	own, have := a.blocks[l.ID]
	if own == l.Summary || have && own.Steps != l.Summary.Steps || l.Summary.Size > maxBlock { // with other steps: after its next tidy
		return false
	}
	need := a.journal.size + l.Summary.Size
	for id, s := range a.blocks {
		if id.compare(l.ID) > 0 {
			need += s.Size
		}
	}
	return need <= keep.bytes
}

func (h *History) fetchBlock(ctx context.Context, from mesh.GatewayID, l listed) error {
	var whole []byte
	for int64(len(whole)) < l.Summary.Size {
		piece, err := call(ctx, h.mesh, from, kindRead, readRequest{Block: l, Offset: int64(len(whole))})
		if err != nil {
			return err
		}
		if len(piece) == 0 {
			return errMalformed
		}
		whole = append(whole, piece...)
	}
	b, err := openBlock(bytes.NewReader(whole), int64(len(whole)))
	if err != nil {
		return err
	}
	defer h.prune()
	return h.archive.absorb(l.ID, h.retention(), b)
}

func call[Req, Resp any](ctx context.Context, c mesh.Caller, to mesh.GatewayID, method mesh.Method[Req, Resp], request Req) (Resp, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	return method.Call(ctx, c, to, request)
}
