package placement

import (
	"bytes"
	"iter"
	"log/slog"
	"math"
	"net/netip"
	"slices"
	"sync"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/internal/keyed"
	"gatemesh/internal/loop"
)

// Session is a row of the Table. It records that a gateway serves, or has served, a device.
type Session struct {
	Device   model.Key
	Gateway  gateway.ID
	Term     uint64         // see Store.Stamp; the row with the greatest (Term, Gateway) names the serving gateway
	Claimed  bool           // the device was taken over, and the new serving gateway has received nothing from it yet
	Resumed  bool           // the claim has replaced the row by which this gateway was the last to hear the device
	Released bool           // the gateway stopped serving: keys expired, device removed or transferred
	Index    uint32         // receiver index of the serving gateway's current keys; 0: none
	Previous uint32         // receiver index of the previous keys, which late messages may use; 0: none
	Endpoint netip.AddrPort // confirmed address of the device, as the entry gateway sees it
	Proxy    gateway.ID     // gateway that forwards the device's datagrams; zero: it sends to the serving gateway
	Local    netip.Addr     // entry gateway's address that the device sends to; invalid: unknown
	// gateway that received the device's first handshake; zero: unknown, or the device's file names a gateway
	Home      gateway.ID
	Roaming   Roaming
	Since     time.Time // to the millisecond, like the Handshake field
	Handshake time.Time // time of the last handshake; determines when the row expires
	// time of the last message from a device that has fallen silent; zero: it has not. See Table.SetSilent
	Silent   time.Time
	Received [12]byte // greatest TAI64N timestamp from the device, as far as the serving gateway knows
	Reset    uint64   // grows when an administrator resets the device's timestamp; see model.Received
	Sent     [12]byte // greatest TAI64N sent to the device
	Router   Router   // only Table.SetRouter changes it; the other methods ignore the value that they are given
}

func (s *Session) received() model.Received {
	return model.Received{Reset: s.Reset, Timestamp: s.Received}
}

// Withdrawn reports whether the row is a claim that was withdrawn (see Table.Withdraw), or has never made its gateway
// serve the device.
func (s *Session) Withdrawn() bool { return s.Released && s.Term == 0 }

// MergeReceived sets Received and Reset from r if r is newer.
func (s *Session) MergeReceived(r model.Received) {
	if r.After(s.received()) {
		s.Reset = r.Reset
		s.Received = r.Timestamp
	}
}

// writer identifies one run of a gateway. Only that gateway writes its rows.
type writer struct {
	node        gateway.ID
	incarnation uint64
}

func (c writer) compare(o writer) int {
	if n := bytes.Compare(c.node[:], o.node[:]); n != 0 {
		return n
	}
	switch {
	case c.incarnation < o.incarnation:
		return -1
	case c.incarnation > o.incarnation:
		return 1
	}
	return 0
}

// Table records which gateway serves which device. It is replicated in memory only and lost when all gateways stop.
// Its methods may be called from several goroutines and do not block.
//
// Each gateway writes only its own rows, numbered by seq; a later row replaces the earlier one of the same device. Only
// rows of a gateway's latest run count. Rows of older runs are kept for their handshake timestamps until they
// expire. An expired row cannot come back from a peer: Merge skips rows whose seq it has already seen, and rows that
// are too old.
type Table struct {
	log     *slog.Logger
	changed chan struct{}

	mu          sync.Mutex // guards the fields below and the rows
	self        writer
	writers     map[writer]*writerRows
	newest      map[gateway.ID]*writerRows
	devices     *keyed.Set[model.Key, row] // the first row of each device; see rowsOf
	indices     keyed.Map[uint32, *row]    // rows by Index and Previous
	unsaved     map[model.Key]struct{}     // devices whose contact has changed since the last TakeContacts
	urgent      bool                       // a device in unsaved has done more than roam
	counts      map[gateway.ID]int         // number of devices that a gateway serves
	unpublished uint64                     // number of this gateway's latest rows that the digest omits
	turnover    uint64                     // see Turnover
	oldest      time.Time                  // rows with an earlier handshake are ignored
	subscribers []func([]Session)
	moves       []model.Key   // see TakeMoves
	moved       chan struct{} // capacity 1; nil until WatchMoves is called
}

// NewTable returns an empty table. The incarnation must be greater than the one used at the previous start; a current
// stamp is suitable.
func NewTable(self gateway.ID, incarnation uint64, log *slog.Logger) *Table {
	if log == nil {
		log = slog.Default()
	}
	t := &Table{
		log:     log,
		changed: make(chan struct{}, 1),
		self:    writer{self, incarnation},
		writers: map[writer]*writerRows{},
		newest:  map[gateway.ID]*writerRows{},
		devices: keyed.NewSet(func(r *row) model.Key { return r.device }),
		counts:  map[gateway.ID]int{},
		unsaved: map[model.Key]struct{}{},
	}
	t.newest[t.self.node] = t.writerOf(t.self)
	return t
}

// Put writes a row of this gateway. It sets Gateway, and keeps Silent and Resumed.
func (t *Table) Put(s Session) {
	t.PutBatched(s)
	t.Publish()
}

// PutBatched is like Put, but the row may not be replicated until Publish is called, or another method writes a row.
func (t *Table) PutBatched(s Session) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if r := t.rowOf(t.writers[t.self], s.Device); r != nil {
		s.Silent = fromMillis(r.silent)
		s.Resumed = r.resumed
	}
	t.put(s)
}

// ConfirmBatched writes a row that makes this gateway serve the device. The row's Term is the given stamp, raised if
// necessary above the terms of all known rows of the device. So the new row wins even if this gateway's clock is
// behind. ConfirmBatched clears Silent. As with PutBatched, the row may not be replicated until Publish is called.
func (t *Table) ConfirmBatched(s Session, stamp uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	s.Claimed = false
	s.Resumed = false
	s.Silent = time.Time{}
	s.Term = t.nextTerm(s.Device, stamp)
	t.put(s)
}

// SetSilent records when a device that has fallen silent was last heard, or with the zero time that the device is heard
// again. It does nothing unless this gateway serves the device. It does not replace one time by another.
func (t *Table) SetSilent(k model.Key, since time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if r := t.serving(k); r != nil && r.writer.node == t.self.node && (r.silent == 0) != since.IsZero() {
		s := r.session()
		s.Silent = since
		t.put(s)
		t.publish()
	}
}

// LastHeard returns the row of the gateway that heard a device last, and false if there is none. Unlike Latest it
// includes the earlier runs of gateways, whose rows it returns as released.
func (t *Table) LastHeard(k model.Key) (Session, bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	best := t.serving(k)
	if best != nil {
		return best.session(), true
	}
	for r := range t.rowsOf(k) {
		if r.endpoint.IsValid() && (best == nil || r.outranks(best)) {
			best = r
		}
	}
	if best == nil {
		return Session{}, false
	}
	s := best.session()
	s.Released = true
	return s, true
}

// put writes a row of this gateway, which keeps the device's Router. t.mu is held.
func (t *Table) put(s Session) {
	s.Router = t.router(s.Device, t.pairing(s.Device))
	t.write(s)
}

// write writes a row of this gateway. t.mu is held.
func (t *Table) write(s Session) {
	c := t.writers[t.self]
	c.head++
	t.setRow(c, s, c.head)
	t.unpublished++
}

// Publish starts the replication of the rows that PutBatched and ConfirmBatched have written.
func (t *Table) Publish() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.publish()
}

// publish implements Publish. t.mu is held.
func (t *Table) publish() {
	if t.unpublished > 0 {
		t.unpublished = 0
		loop.Wake(t.changed)
	}
}

// published returns the head of a writer, as far as peers are told. t.mu is held.
func (t *Table) published(c *writerRows) uint64 {
	if c.writer == t.self {
		return c.head - t.unpublished
	}
	return c.head
}

// Own returns the row that this gateway wrote for a device in the current run, or false if there is none. It returns
// the row even if another gateway serves the device.
func (t *Table) Own(k model.Key) (Session, bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if r := t.rowOf(t.writers[t.self], k); r != nil {
		return r.session(), true
	}
	return Session{}, false
}

// Changed returns a channel that receives a value after this gateway has published a row.
func (t *Table) Changed() <-chan struct{} { return t.changed }

// Serving returns the session of the gateway that serves a device, and false if there is none.
func (t *Table) Serving(k model.Key) (Session, bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if r := t.serving(k); r != nil {
		return r.session(), true
	}
	return Session{}, false
}

// serving returns the row of the gateway that serves a device, nil if there is none.
func (t *Table) serving(k model.Key) *row {
	best := t.latest(k)
	if best == nil || best.released {
		return nil
	}
	return best
}

func (t *Table) latest(k model.Key) (best *row) {
	for r := range t.rowsOf(k) {
		if t.newest[r.writer.node] == r.writer && (best == nil || r.outranks(best)) {
			best = r
		}
	}
	return best
}

// outranks orders rows by their terms, then by their gateways, and then by their runs.
func (r *row) outranks(o *row) bool {
	if r.term != o.term {
		return r.term > o.term
	}
	return r.writer.compare(o.writer.writer) > 0
}

// ServedBy returns the sessions that a gateway serves, unsorted.
func (t *Table) ServedBy(n gateway.ID) []Session { return t.SomeServedBy(n, math.MaxInt) }

// SomeServedBy is like ServedBy, but returns at most limit sessions.
func (t *Table) SomeServedBy(n gateway.ID, limit int) []Session {
	t.mu.Lock()
	defer t.mu.Unlock()
	c := t.newest[n]
	if c == nil {
		return nil
	}
	served := make([]Session, 0, min(t.counts[n], limit))
	for r := range c.rows() {
		if len(served) == limit {
			break
		}
		if t.serving(r.device) == r {
			served = append(served, r.session())
		}
	}
	return served
}

// Served yields the sessions that are served when the iteration starts, unsorted.
func (t *Table) Served() iter.Seq[Session] {
	return func(yield func(Session) bool) { slices.Values(t.ServedRows())(yield) }
}

// ServedRows returns the sessions that are served, unsorted. The caller owns the slice.
func (t *Table) ServedRows() []Session {
	t.mu.Lock()
	defer t.mu.Unlock()
	served := make([]Session, 0, t.devices.Len())
	for first := range t.devices.All() {
		if r := t.serving(first.device); r != nil {
			served = append(served, r.session())
		}
	}
	return served
}

// Count returns the number of devices that a gateway serves, in constant time.
func (t *Table) Count(n gateway.ID) int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.counts[n]
}

// Turnover returns how many times a written or merged row has changed a device's serving gateway. That includes a
// device's first gateway and the loss of its gateway, but not rekeys.
func (t *Table) Turnover() uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.turnover
}

// Timestamps returns the greatest TAI64N received from a device and sent to it by any gateway.
func (t *Table) Timestamps(k model.Key) (received model.Received, sent [12]byte) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for r := range t.rowsOf(k) {
		received = received.Max(r.received)
		sent = laterTimestamp(sent, r.sent)
	}
	return received, sent
}

func laterTimestamp(a, b [12]byte) [12]byte {
	if bytes.Compare(a[:], b[:]) < 0 {
		return b
	}
	return a
}

// Subscribe registers fn to be called once after each Merge that has changed a device's serving gateway or its row. For
// each such device, in no order, fn receives the serving gateway's session or, if no gateway serves the device, the
// latest session with Released set. fn must not block, or modify the slice.
func (t *Table) Subscribe(fn func([]Session)) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.subscribers = append(t.subscribers[:len(t.subscribers):len(t.subscribers)], fn)
}

// Expire removes the sessions whose last handshake was before the given time, and makes the table ignore such rows
// until the next call. All gateways must expire sessions at the same age.
func (t *Table) Expire(before time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.oldest = before
	for at, c := range t.writers {
		for r := range c.rows() {
			if fromMillis(r.handshake).Before(t.oldest) {
				t.removeRow(r)
			}
		}
		if c.first == nil && t.newest[c.node] != c {
			delete(t.writers, at)
		}
	}
}

// writerOf returns the rows of a writer, creating them if needed.
func (t *Table) writerOf(at writer) *writerRows {
	c := t.writers[at]
	if c == nil {
		c = &writerRows{writer: at}
		t.writers[at] = c
	}
	return c
}

// isNewer reports whether c is a later run of its gateway than the run whose rows own devices.
func (t *Table) isNewer(c *writerRows) bool {
	old := t.newest[c.node]
	return old == nil || old.incarnation < c.incarnation
}

// promote makes c its gateway's latest run. The rows of earlier runs then own no devices. before is called with each
// device that may be affected, before anything changes.
func (t *Table) promote(c *writerRows, before func(model.Key)) {
	affected := map[model.Key]bool{}
	for r := range c.rows() {
		affected[r.device] = true
	}
	t.turnover += uint64(len(affected)) // as if the rows arrived now
	if old := t.newest[c.node]; old != nil {
		for r := range old.rows() {
			affected[r.device] = true
		}
	}
	for k := range affected {
		before(k)
		t.recount(k, -1)
	}
	for r := range c.rows() {
		defer t.noteContact(r.device, t.contact(r.device))
	}
	t.newest[c.node] = c
	for k := range affected {
		t.recount(k, 1)
		t.noteMove(k)
	}
}

// recount adds n to the device count of the gateway that serves k.
func (t *Table) recount(k model.Key, n int) {
	if r := t.serving(k); r != nil {
		t.counts[r.writer.node] += n
	}
}

// setRow replaces the writer's row of a device.
func (t *Table) setRow(c *writerRows, s Session, seq uint64) {
	was := t.serving(s.Device)
	t.recount(s.Device, -1)
	defer t.noteContact(s.Device, t.contact(s.Device))
	r := t.rowOf(c, s.Device)
	if r == nil {
		r = &row{device: s.Device, writer: c}
		t.addToDevice(r)
	} else {
		c.unlink(r)
		t.removeIndices(r)
	}
	r.set(s)
	r.seq = seq
	c.link(r)
	t.addIndices(r)
	t.recount(s.Device, 1)
	if t.serving(s.Device) != was {
		t.turnover++
		t.noteMove(s.Device)
	}
}

func (t *Table) removeRow(r *row) {
	t.recount(r.device, -1)
	r.writer.unlink(r)
	t.removeIndices(r)
	t.removeFromDevice(r)
	t.recount(r.device, 1)
	t.noteMove(r.device)
}

// Claim takes over devices for this gateway, which may then send to them. Like ConfirmBatched, it writes rows that make this
// gateway serve them, but it also sets their Claimed field. Each new row's Term exceeds the Terms in this
// table, and also the Term of the given session, because the previous serving gateway's row may not have reached this
// table yet. The previous serving gateway keeps its session until the device has sent something to the new serving
// gateway. All claims are replicated in one batch.
func (t *Table) Claim(sessions []Session, stamp uint64) {
	t.mu.Lock()
	for _, s := range sessions {
		s.Claimed = true
		s.Resumed = t.resumes(s)
		s.Released = false
		s.Term = max(t.nextTerm(s.Device, stamp), s.Term+1)
		t.put(s)
	}
	t.publish()
	t.mu.Unlock()
}

// Withdraw revokes this gateway's claim on a device. Its row then ranks below all others, so the device reverts to the
// previous serving gateway.
func (t *Table) Withdraw(k model.Key) {
	t.mu.Lock()
	if r := t.rowOf(t.writers[t.self], k); r != nil {
		s := r.session()
		s.Claimed = false
		s.Released = true
		s.Term = 0
		t.put(s)
	}
	t.publish()
	t.mu.Unlock()
}

// nextTerm returns a term that is at least stamp and greater than all known terms of a device. t.mu is held.
func (t *Table) nextTerm(k model.Key, stamp uint64) uint64 {
	if r := t.latest(k); r != nil {
		return max(stamp, r.term+1)
	}
	return stamp
}

// Latest returns the row with the greatest (Term, Gateway) of a device, even if it is released, and false if there is
// none.
func (t *Table) Latest(k model.Key) (Session, bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if r := t.latest(k); r != nil {
		return r.session(), true
	}
	return Session{}, false
}

// ByIndex returns the current session of the device that uses a receiver index. Gateways draw indices at random; if
// two devices have the same one, at most one of them is found.
func (t *Table) ByIndex(index uint32) (Session, bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	indexed := t.indices.Get(index)
	if indexed == nil {
		return Session{}, false
	}
	r := t.serving(indexed.device)
	if r == nil {
		return Session{}, false
	}
	return r.session(), true
}

// ClaimWithdrawn reports whether the table has a withdrawn claim with the same keys as the session s. The gateway that
// made the claim may have sent messages with those keys.
func (t *Table) ClaimWithdrawn(s Session) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	for r := range t.rowsOf(s.Device) {
		other := r.session()
		if other.Withdrawn() && other.Index == s.Index {
			return true
		}
	}
	return false
}
