// Package history records events, traffic, and which gateway served each device when.
//
// Each gateway records only what it does and observes, and keeps copies of the other gateways' records. Any gateway can
// therefore answer a query alone, even about a gateway that is gone.
//
//	engine ─► recorder ─┬─► journal             own records, for a restart
//	events ─────────────┼─► other gateways      at once; they fetch whole day files if they miss any
//	other gateways ─────┴─► head ─► files       in memory; compacted into day files every hour
//
// A day file holds one UTC day of one gateway, with a row for each device and one for the gateway. Everything in a row
// only grows: the bytes of an interval, the end of a session record, the set of events. Merging takes the maximum, so
// rows form a CRDT, and a record may arrive twice, late, or through a third gateway.
//
// The history is kept outside the store because it is large, can afford to lose its last seconds, and must be deleted
// first when the disk fills.
package history

import (
	"context"
	"fmt"
	"log/slog"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/peers"
	"gatemesh/node/internal/problem"
	"gatemesh/vpn"
)

const (
	tidyPeriod   = time.Hour
	retryPeriod  = time.Minute
	flushTimeout = 300 * time.Millisecond
	maxQueued    = 1024     // capacity of the event queue, the inbox and the outbox
	messageBytes = 16 << 10 // size at which a new message is started
)

// Config configures a History. All fields are required.
type Config struct {
	Self   gateway.ID
	Dir    string // created on the first write
	Limits func() Limits
	// Spare returns how many bytes may still be written to the volume. If the result is negative, the history frees
	// that many bytes.
	Spare func() int64
	View  func() peers.View
	Now   func() time.Time // the wall clock
	// EarliestNow is the time up to which ages count for deletions. It does not follow a wrong date into the future.
	EarliestNow func() time.Time
	Log         *slog.Logger
}

// Mesh is the part of [mesh.Mesh] that replicates the history.
type Mesh interface {
	mesh.Sender
	mesh.Caller
}

// History records and replicates the history, and answers queries about it. Create it with New, connect it to the mesh
// with Handle and OnMeshEvent, then call Attach and Run. A failing disk never stops Run; Check reports the problem.
type History struct {
	cfg     Config
	archive *archive
	mesh    Mesh

	events  chan record   // not yet in the archive
	outbox  chan []byte   // for all other gateways
	inbox   chan received // from other gateways
	wakeup  chan struct{} // capacity 1: there are events, or received records
	tidyDue chan struct{} // capacity 1: time to compact and prune
	copies  copies
	moves   loop.Fallback[[]dayRow] // see Moves

	diskFull atomic.Bool           // the volume has no room: records stay in memory
	shed     atomic.Int64          // when day files were last deleted for space, in Unix seconds
	failure  atomic.Pointer[error] // error of the last write; nil if it succeeded

	recording sync.Mutex // guards recorder; held until the records of a pass are in the outbox
	recorder  recorder
}

// New opens the history in cfg.Dir. Events may be recorded at once.
func New(cfg Config) *History {
	a, err := openArchive(cfg.Dir, cfg.Self)
	if err != nil {
		cfg.Log.Warn("part of the history cannot be read; other gateways have copies", "err", err)
	}
	return &History{
		cfg:      cfg,
		archive:  a,
		recorder: recorder{stored: a.ownInterval},
		events:   make(chan record, maxQueued),
		outbox:   make(chan []byte, maxQueued),
		inbox:    make(chan received, maxQueued),
		wakeup:   make(chan struct{}, 1),
		tidyDue:  make(chan struct{}, 1),
		copies:   copies{wakeup: make(chan struct{}, 1), due: map[gateway.ID]int{}},
	}
}

// Attach connects the History to the engine and the mesh. It must be called before the History, the engine or the mesh
// runs.
func (h *History) Attach(engine Engine, peers Mesh) {
	h.recorder.engine = engine
	h.mesh = peers
	h.pass(false)
}

// Run records and replicates until ctx ends, then flushes to disk and returns nil.
func (h *History) Run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return h.recordLoop(ctx) })
	g.Go(func() error { return h.tidyLoop(ctx) })
	g.Go(func() error { return h.sendLoop(ctx) })
	g.Go(func() error { return h.fetchLoop(ctx) })
	err := g.Wait()
	h.pass(true)
	h.compact()
	return err
}

// Close closes the journal.
func (h *History) Close() error { return h.archive.close() }

// Record records an event without blocking. If e.Time is zero, the current time is used. The event replaces an earlier
// event that has the same Time, Kind, Gateway and Text but a lower Version.
func (h *History) Record(e Event) { h.recordIn(gatewaySeries, e) }

// Rekeyed records that a device has a new key, so that it keeps its history.
func (h *History) Rekeyed(former, now model.Key) {
	h.recordIn(seriesOf(now), Event{Kind: api.EventRekeyed, Former: uint64(seriesOf(former))})
}

func (h *History) recordIn(s series, e Event) {
	if e.Time == 0 {
		e.Time = max(h.cfg.Now().UnixMilli(), 0)
	}
	e.Text = strings.ToValidUTF8(e.Text[:min(len(e.Text), maxText)], "")
	select {
	case h.events <- record{Day: dayOf(time.UnixMilli(e.Time)), Series: s, Row: row{Events: []Event{e}}}:
	default: // queue full: drop the event
	}
	loop.Wake(h.wakeup)
}

// Flush records all of the engine's counts before the gateway stops, and waits briefly for the other gateways to
// receive them.
func (h *History) Flush(ctx context.Context) {
	h.pass(true)
	for message := range waiting(h.outbox) {
		h.broadcast(message)
	}
	ctx, cancel := context.WithTimeout(ctx, flushTimeout)
	defer cancel()
	var calls sync.WaitGroup
	for _, m := range h.cfg.View().Linked() {
		// queued last, so a reply means that the records arrived
		calls.Go(func() { _ = kindRecords.Call(ctx, h.mesh, m.ID, nil) })
	}
	calls.Wait()
}

// LimitsChanged signals that the result of Config.Limits may have changed. It does not block.
func (h *History) LimitsChanged() { loop.Wake(h.tidyDue) }

func (h *History) recordLoop(ctx context.Context) error {
	timer := time.NewTimer(idlePeriod)
	defer timer.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-h.wakeup:
			h.takeQueued()
			continue
		case <-timer.C:
		}
		period := idlePeriod
		if h.pass(false) {
			period = busyPeriod
		} else if h.recorder.engine.Count() == 0 {
			period = loop.Until(loop.Period)
		}
		now := h.cfg.Now()
		timer.Reset(min(period, now.Truncate(FineInterval).Add(FineInterval).Sub(now)))
		used, full := h.archive.usage()
		spare := h.cfg.Spare()
		if (full && !h.diskFull.Load()) || (spare < 0 && used > 0) || (spare < 0) != h.diskFull.Load() {
			loop.Wake(h.tidyDue)
		}
	}
}

// pass records what is due; see recorder.pass.
func (h *History) pass(all bool) (busy bool) {
	h.takeQueued()
	h.recording.Lock()
	defer h.recording.Unlock()
	records, busy := h.recorder.pass(h.cfg.Now(), all)
	h.write(records)
	return busy
}

func (h *History) takeQueued() {
	h.recording.Lock()
	defer h.recording.Unlock()
	var events []record
	for e := range waiting(h.events) {
		events = append(events, e)
	}
	h.write(events)
	for r := range waiting(h.inbox) {
		h.archive.add(r.from, r.records)
	}
}

// write adds this gateway's records to the head, the journal and the outbox.
func (h *History) write(records []record) {
	// a wildly wrong clock would corrupt the day file
	records = slices.DeleteFunc(records, func(r record) bool { return !r.valid() })
	h.archive.add(h.cfg.Self, records)
	var message []byte
	for i, r := range records {
		message = append(message, encode(r)...)
		if len(message) < messageBytes && i < len(records)-1 {
			continue
		}
		if !h.diskFull.Load() {
			if err := h.archive.log(message); err != nil {
				h.report(err)
			}
		}
		select {
		case h.outbox <- message:
		default: // outbox full: the other gateways fetch the day file within an hour
		}
		message = nil
	}
}

// tidyLoop compacts and prunes: every hour, on request, and soon after a failure.
func (h *History) tidyLoop(ctx context.Context) error {
	for h.prune(); ; {
		period := tidyPeriod
		if h.failure.Load() != nil {
			period = retryPeriod
		}
		if !loop.Wait(ctx, h.tidyDue, time.After(period)) {
			return nil
		}
		h.prune()
		h.compact()
		h.archive.forget(dayOf(h.cfg.Now()) - 1)
		for more := !h.diskFull.Load(); more && ctx.Err() == nil; {
			var err error
			if more, err = h.archive.coarsen(h.retention()); err != nil {
				h.report(err)
				break
			}
		}
		h.prune()
		// else a full head would cause nonstop retries
		if h.failure.Load() != nil && loop.Sleep(ctx, retryPeriod/4) != nil {
			return nil
		}
	}
}

func (h *History) retention() retention {
	l := h.cfg.Limits()
	today := dayOf(h.cfg.EarliestNow())
	used, _ := h.archive.usage()
	return retention{today - day(l.Days), today - day(l.FineDays), max(0, used+min(l.Bytes-used, h.cfg.Spare()))}
}

func (h *History) prune() {
	keep := h.retention()
	early, err := h.archive.prune(keep)
	if err != nil {
		h.report(err)
	}
	if early > 0 && keep.bytes < h.cfg.Limits().Bytes &&
		h.cfg.Now().Unix()-h.shed.Swap(h.cfg.Now().Unix()) > int64(time.Hour.Seconds()) {
		h.cfg.Log.Warn("disk space is low: deleting the oldest history here; other gateways keep theirs",
			"dir", h.cfg.Dir)
	}
	if diskFull := h.cfg.Spare() < 0; h.diskFull.Swap(diskFull) && !diskFull {
		h.fetchFromAll()
	}
}

func (h *History) compact() {
	if !h.diskFull.Load() {
		h.report(h.archive.compact(h.retention()))
	}
}

// report records the result of a write, and logs the first of consecutive failures.
func (h *History) report(err error) {
	if err == nil {
		h.failure.Store(nil)
	} else if h.failure.Swap(&err) == nil {
		h.cfg.Log.Warn("history cannot be written; it stays in memory and at other gateways", "err", err)
		loop.Wake(h.tidyDue)
	}
}

// Size returns the bytes that the history takes on disk.
func (h *History) Size() int64 {
	size, _ := h.archive.usage()
	return size
}

// Check returns a warning while this gateway cannot keep its full history.
func (h *History) Check() []api.Check {
	c := problem.History.New("", "free space on the volume of "+h.cfg.Dir)
	switch failure := h.failure.Load(); {
	case h.diskFull.Load():
		c.Text = "the disk is nearly full, so this gateway keeps only the history of the last day, in memory"
	case h.cfg.Now().Unix()-h.shed.Load() < int64(dayLength.Seconds()) && h.cfg.Spare() < h.Size()/10:
		c.Text = "disk space is low, so this gateway deletes its oldest history"
	case failure != nil:
		c.Text = fmt.Sprintf("the history cannot be written: %v", *failure)
		c.Hint = "check " + h.cfg.Dir + "; it is safe to delete"
	default:
		return nil
	}
	return []api.Check{c}
}

// waiting yields the values buffered in a channel, without blocking.
func waiting[T any](c <-chan T) func(yield func(T) bool) {
	return func(yield func(T) bool) {
		for range cap(c) {
			select {
			case v := <-c:
				if !yield(v) {
					return
				}
			default:
				return
			}
		}
	}
}

// The gateway records traffic in frequent passes, because unrecorded traffic is lost if the gateway is killed. A pass
// records only the busiest devices, so that its cost does not grow with the number of devices or with the traffic. The
// remaining devices are recorded at the end of each interval.
const (
	busyPeriod      = 250 * time.Millisecond // until no pass has recorded a device for idlePeriod
	idlePeriod      = 2 * time.Second
	leastUsage      = 4 << 10 // minimum bytes worth recording; exceeds an interval's keepalives and handshakes
	usagesPerPass   = 64      // average limit of devices recorded per busyPeriod
	connectedPeriod = 15 * time.Second
)

// Engine is the part of [vpn.Engine] that counts traffic.
type Engine interface {
	TakeUsage(least uint64) []vpn.Usage
	Stats() vpn.Stats
	Count() int
}

// total is the bytes from and to devices, and for one device the quality of its line.
type total struct {
	rx, tx  uint64
	quality vpn.Quality
}

func (t total) plus(o total) total {
	a, b := t.quality, o.quality
	return total{
		t.rx + o.rx, t.tx + o.tx,
		vpn.Quality{Expected: a.Expected + b.Expected, Lost: a.Lost + b.Lost, RoundTrip: max(a.RoundTrip, b.RoundTrip)},
	}
}

// recorder turns the engine's counters into records. Each record holds the running total of its interval, so it
// replaces the earlier records for that interval.
type recorder struct {
	engine Engine
	stored func(d day, interval int) map[series]total

	interval, latest time.Time // start of the current interval, and of the latest one seen
	totals           map[series]total
	carried          uint64        // the engine's byte total at the last pass
	passed           time.Time     // the last pass, by the monotonic clock
	lastUsage        time.Time     // the last pass that recorded a device, by the monotonic clock
	connected        time.Duration // connected time summed over devices, not yet in totals
	noted            time.Time     // when the "connected" field was last added to totals, by the monotonic clock
}

// pass returns the records that are due at the given time. If the "all" flag is set, it returns every record that has
// changed. The busy result reports whether a device was recorded within idlePeriod.
func (r *recorder) pass(now time.Time, all bool) (records []record, busy bool) {
	interval := now.Truncate(FineInterval)
	if r.totals == nil {
		r.latest = interval
		r.passed = time.Now()
		r.noted = time.Now()
		r.begin(interval)
	}
	all = all || !interval.Equal(r.interval)
	stats := r.engine.Stats()
	periods := float64(max(time.Since(r.passed), busyPeriod)) / float64(busyPeriod)
	least := max(leastUsage, uint64(float64(stats.RxBytes+stats.TxBytes-r.carried)/periods/usagesPerPass))
	if all {
		least = 1
	}
	// a stalled gateway serves nobody
	r.connected += time.Duration(r.engine.Count()) * min(time.Since(r.passed), 2*idlePeriod)
	r.carried = stats.RxBytes + stats.TxBytes
	r.passed = time.Now()

	var sum total
	for _, u := range r.engine.TakeUsage(least) {
		rec := r.add(seriesOf(u.Device), total{u.RxBytes, u.TxBytes, u.Quality})
		if !u.Since.IsZero() {
			from := max(u.Since.UnixMilli(), 0)
			at := netip.AddrPortFrom(u.Endpoint.Addr().WithZone(""), u.Endpoint.Port())
			rec.Row.Sessions = []storedSession{
				{
					From:     from,
					Until:    max(from, u.Heard.UnixMilli()),
					Endpoint: at,
					MTU:      uint16(u.MTU),
					Proxied:  u.Proxied,
				},
			}
		}
		records = append(records, rec)
		sum = sum.plus(total{rx: u.RxBytes, tx: u.TxBytes})
	}
	if len(records) > 0 {
		records, r.lastUsage = append(records, r.add(gatewaySeries, sum)), time.Now()
	}
	if r.connected >= time.Second && (all || len(records) > 0 || time.Since(r.noted) >= connectedPeriod) {
		records = append(records, r.add(connectedSeries, total{rx: uint64(r.connected / time.Second)}))
		r.connected %= time.Second
		r.noted = time.Now()
	}
	if !interval.Equal(r.interval) {
		r.begin(interval)
	}
	// once per interval, so that an idle gateway differs from a gateway that is down
	if r.totals[connectedSeries].tx == 0 {
		records = append(records, r.add(connectedSeries, total{tx: 1}))
	}
	return records, time.Since(r.lastUsage) < idlePeriod
}

// begin starts an interval. After a restart or a backward clock step, it continues from the interval's stored totals.
func (r *recorder) begin(interval time.Time) {
	r.interval = interval
	r.totals = map[series]total{}
	if interval.After(r.latest) {
		r.latest = interval
	} else {
		r.totals = r.stored(r.position())
	}
}

func (r *recorder) position() (d day, interval int) {
	d = dayOf(r.interval)
	return d, max(0, int(r.interval.Sub(d.start())/FineInterval))
}

func (r *recorder) add(s series, more total) record {
	t := r.totals[s].plus(more)
	r.totals[s] = t
	d, interval := r.position()
	return record{Day: d, Series: s, Row: rowOf(interval, t)}
}
