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

	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
)

// Mesh message kinds. Versions without a history ignore them.
const (
	kindRecords mesh.Message[[]byte] = "history" // message: the sender's own records
	// call: lists the day files before a dayFileID, newest first
	kindList mesh.Method[dayFileID, []listed] = "history-list"
	kindRead mesh.Method[readRequest, []byte] = "history-block" // call: a readRequest for one piece of a day file
)

// The history shares the mesh connection with heartbeats, so it is transferred in small pieces.
const (
	sendPause   = 50 * time.Millisecond // between messages
	pieceBytes  = 32 << 10
	listLength  = 512
	callTimeout = 10 * time.Second
	fetchDelay  = 3 * time.Second // wait after a gateway connects, so that devices are served first
	fetchTries  = 5
)

type received struct {
	from    gateway.ID
	records []record
}

type listed struct {
	_       struct{} `cbor:",toarray"`
	ID      dayFileID
	Summary summary
}

type readRequest struct {
	_       struct{} `cbor:",toarray"`
	DayFile listed
	Offset  int64
}

func (q *readRequest) Valid() bool { return q.Offset >= 0 && q.Offset < q.DayFile.Summary.Size }

// copies tracks what remains to be exchanged with other gateways.
type copies struct {
	connects  atomic.Uint64 // how often a gateway has connected; that gateway may lack the head's rows
	compacted atomic.Uint64 // the value of connects before the last compaction that onList has completed
	damaged   atomic.Bool   // a query could not read a day file
	wakeup    chan struct{} // capacity 1

	mu  sync.Mutex         // guards due
	due map[gateway.ID]int // gateways to fetch from, with the remaining attempts
}

// Handle registers the handlers for the messages and calls of other gateways.
func (h *History) Handle(m mesh.Mux) {
	kindRecords.Handle(m, h.onRecords)
	kindList.Handle(m, h.onList)
	kindRead.Handle(m, h.onRead)
}

// OnMeshEvent schedules transfers when gateways connect or disconnect. It does not block.
func (h *History) OnMeshEvent(e mesh.Event) {
	switch e.Kind {
	case mesh.Up:
		h.copies.connects.Add(1)
	case mesh.Synced:
		h.copies.connects.Add(1) // a link can be replaced without a Down event, and lose messages
		h.fetchLater(e.Member.ID, fetchTries)
	case mesh.Down, mesh.Left: // the peer's last records may exist only in this gateway's memory, so compact soon
		h.fetchLater(e.Member.ID, 0)
	default:
	}
}

func (h *History) fetchLater(from gateway.ID, tries int) {
	h.copies.mu.Lock()
	defer h.copies.mu.Unlock()
	h.copies.due[from] = tries
	loop.Wake(h.copies.wakeup)
}

// retryLater schedules another attempt after a failed fetch, unless the gateway has been scheduled again meanwhile.
func (h *History) retryLater(from gateway.ID, tries int) {
	h.copies.mu.Lock()
	defer h.copies.mu.Unlock()
	if _, newer := h.copies.due[from]; !newer {
		h.copies.due[from] = tries
		loop.Wake(h.copies.wakeup)
	}
}

func (h *History) fetchFromAll() {
	for _, m := range h.cfg.View().Linked() {
		h.fetchLater(m.ID, fetchTries)
	}
}

func (h *History) sendLoop(ctx context.Context) error {
	for message := range loop.Receive(ctx, h.outbox) {
		h.broadcast(message)
		if len(message) >= messageBytes {
			_ = loop.Sleep(ctx, sendPause)
		}
	}
	return nil
}

func (h *History) broadcast(message []byte) {
	for _, m := range h.cfg.View().Linked() {
		_ = kindRecords.Send(h.mesh, m.ID, message) // on failure the peer fetches the records later
	}
}

func (h *History) onRecords(from gateway.ID, payload []byte) error {
	records, err := decodeRecords(payload)
	today := dayOf(h.cfg.Now())
	records = slices.DeleteFunc(records, func(r record) bool { return r.Day < today-1 || r.Day > today+1 })
	select { // only queue the records: waiting for a compaction's lock would delay more urgent mesh messages
	case h.inbox <- received{from, records}:
	default:
	}
	loop.Wake(h.wakeup)
	return err
}

func (h *History) onList(_ context.Context, _ gateway.ID, before dayFileID) ([]listed, error) {
	if connects := h.copies.connects.Load(); connects != h.copies.compacted.Load() {
		h.compact()
		// only now, or a concurrent call would list day files that lack the head's rows
		h.copies.compacted.Store(connects)
	}
	return h.archive.list(before), nil
}

func (a *archive) list(before dayFileID) (page []listed) {
	a.mu.RLock()
	defer a.mu.RUnlock()
	for _, id := range slices.Backward(slices.SortedFunc(maps.Keys(a.dayFiles), dayFileID.compare)) {
		if id.compare(before) < 0 && len(page) < listLength {
			page = append(page, listed{ID: id, Summary: a.dayFiles[id]})
		}
	}
	return page
}

func (h *History) onRead(_ context.Context, _ gateway.ID, q readRequest) (piece []byte, err error) {
	h.archive.mu.RLock()
	defer h.archive.mu.RUnlock()
	if h.archive.dayFiles[q.DayFile.ID] != q.DayFile.Summary {
		return nil, errors.New("the day file has changed")
	}
	err = h.archive.withDayFile(q.DayFile.ID, func(b *dayFile) error {
		piece = make([]byte, min(pieceBytes, q.DayFile.Summary.Size-q.Offset))
		_, err := b.file.ReadAt(piece, q.Offset)
		return err
	})
	return piece, err
}

// fetchLoop fetches missed history: from each gateway that connects, and from all gateways every hour.
func (h *History) fetchLoop(ctx context.Context) error {
	hourly := time.NewTicker(tidyPeriod)
	defer hourly.Stop()
	for hours := 0; ; {
		select {
		case <-ctx.Done():
			return nil
		case <-hourly.C:
			hours++
			if h.copies.damaged.Swap(false) || hours%24 == 0 {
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
		h.copies.due = map[gateway.ID]int{}
		h.copies.mu.Unlock()
		for from, tries := range due {
			if tries == 0 {
				loop.Wake(h.tidyDue)
			} else if err := h.fetch(ctx, from); err != nil {
				h.cfg.Log.Debug("history not fetched", "from", from, "err", err)
				h.retryLater(from, tries-1)
			}
		}
	}
}

// fetch downloads the peer's day files that differ from the local copies, newest first, and merges them. The peer also
// has copies of files that third gateways recorded. If such a gateway is connected, its files are skipped here and
// fetched from it directly. If one file fails, the remaining files are still fetched.
func (h *History) fetch(ctx context.Context, from gateway.ID) (failed error) {
	third := map[gateway.ID]bool{}
	for _, m := range h.cfg.View().Linked() {
		third[m.ID] = m.ID != from
	}
	for before := (dayFileID{Day: dayOf(h.cfg.Now()) + 2}); ; {
		page, err := call(ctx, h.mesh, from, kindList, before)
		if err != nil {
			return err
		}
		keep := h.retention()
		for _, l := range page {
			if l.ID.compare(before) >= 0 || l.ID.Day < max(keep.first, 0) {
				return failed
			}
			before = l.ID
			if third[l.ID.Gateway] || !h.archive.wants(l, keep) {
				continue
			}
			if err := h.fetchDayFile(ctx, from, l); errors.Is(err, mesh.ErrNotLinked) || ctx.Err() != nil {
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

// wants reports whether a peer's day file is worth fetching: the file may hold new data, and would not be pruned at
// once for lack of space.
func (a *archive) wants(l listed, keep retention) bool {
	a.mu.RLock()
	defer a.mu.RUnlock()
	own, have := a.dayFiles[l.ID]
	// different resolution: wait until both are downsampled
	if own == l.Summary || (have && own.Intervals != l.Summary.Intervals) || l.Summary.Size > maxDayFile {
		return false
	}
	need := a.journal.size + l.Summary.Size
	for id, s := range a.dayFiles {
		if id.compare(l.ID) > 0 {
			need += s.Size
		}
	}
	return need <= keep.bytes
}

func (h *History) fetchDayFile(ctx context.Context, from gateway.ID, l listed) error {
	var whole []byte
	for int64(len(whole)) < l.Summary.Size {
		piece, err := call(ctx, h.mesh, from, kindRead, readRequest{DayFile: l, Offset: int64(len(whole))})
		if err != nil {
			return err
		}
		if len(piece) == 0 {
			return errMalformed
		}
		whole = append(whole, piece...)
	}
	b, err := openDayFile(bytes.NewReader(whole), int64(len(whole)))
	if err != nil {
		return err
	}
	defer h.prune()
	return h.archive.absorb(l.ID, h.retention(), b)
}

func call[Req, Resp any](
	ctx context.Context, c mesh.Caller, to gateway.ID, method mesh.Method[Req, Resp], request Req,
) (Resp, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	return method.Call(ctx, c, to, request)
}
