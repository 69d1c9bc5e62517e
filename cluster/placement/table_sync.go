package placement

import (
	"cmp"
	"errors"
	"fmt"
	"iter"
	"maps"
	"net/netip"
	"slices"
	"time"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
)

// ErrInvalidPart says that a digest or a part of a delta is malformed.
var ErrInvalidPart = errors.New("invalid replication data")

const (
	maxWriters = 1024 // maximum number of writers in a digest or part
	maxRows    = 1024 // maximum number of rows in a part
	maxPart    = 256 << 10
	maxNumber  = 1 << 63 // exclusive limit of every number in a row
)

// Deterministic CBOR (RFC 8949, section 4.2.1), with limits.
var encoder, decoder = codec()

func codec() (cbor.EncMode, cbor.DecMode) {
	e, err := cbor.CoreDetEncOptions().EncMode()
	d, derr := cbor.DecOptions{
		DupMapKey:        cbor.DupMapKeyEnforcedAPF,
		IndefLength:      cbor.IndefLengthForbidden,
		TagsMd:           cbor.TagsForbidden,
		MaxNestedLevels:  8,
		MaxArrayElements: 8192,
		MaxMapPairs:      64,
	}.DecMode()
	if err != nil || derr != nil {
		panic(errors.Join(err, derr)) // the options are constants
	}
	return e, d
}

// wireWriter is the CBOR form of a writer. It is used in digests, which summarize a table, and in parts, which carry
// rows to a peer. In a digest, To is the sequence number up to which the table has all of the writer's rows. In a part,
// Rows holds all of the writer's rows with From < seq <= To, sorted by seq.
type wireWriter struct {
	Node        []byte    `cbor:"1,keyasint"`
	Incarnation uint64    `cbor:"2,keyasint"`
	From        uint64    `cbor:"3,keyasint,omitempty"`
	To          uint64    `cbor:"4,keyasint,omitempty"`
	Rows        []wireRow `cbor:"5,keyasint,omitempty"`
	More        bool      `cbor:"6,keyasint,omitempty"` // the writer is known to have rows after To; see mergeRows
}

// wireRow is a row in CBOR. Times are Unix milliseconds, 0 for none.
type wireRow struct {
	Seq       uint64  `cbor:"1,keyasint"`
	Device    []byte  `cbor:"2,keyasint"`
	Term      uint64  `cbor:"3,keyasint"`
	Released  bool    `cbor:"4,keyasint,omitempty"`
	Endpoint  []byte  `cbor:"5,keyasint,omitempty"`
	Since     int64   `cbor:"6,keyasint,omitempty"`
	Handshake int64   `cbor:"7,keyasint,omitempty"`
	Received  []byte  `cbor:"8,keyasint,omitempty"`
	Sent      []byte  `cbor:"9,keyasint,omitempty"`
	Claimed   bool    `cbor:"10,keyasint,omitempty"`
	Index     uint32  `cbor:"11,keyasint,omitempty"`
	Previous  uint32  `cbor:"12,keyasint,omitempty"`
	Reset     uint64  `cbor:"13,keyasint,omitempty"`
	Proxy     []byte  `cbor:"14,keyasint,omitempty"`
	Local     []byte  `cbor:"15,keyasint,omitempty"`
	Roaming   Roaming `cbor:"16,keyasint,omitempty"`
	Home      []byte  `cbor:"17,keyasint,omitempty"`
	Silent    int64   `cbor:"18,keyasint,omitempty"`
	Router    Router  `cbor:"19,keyasint,omitzero"`
	Resumed   bool    `cbor:"20,keyasint,omitempty"`
}

func (w wireWriter) writer() (writer, error) {
	if len(w.Node) != len(gateway.ID{}) || max(w.From, w.To, w.Incarnation) >= maxNumber || w.From > w.To {
		return writer{}, fmt.Errorf("%w: writer out of bounds", ErrInvalidPart)
	}
	return writer{gateway.ID(w.Node), w.Incarnation}, nil
}

// known returns the writers that are replicated, sorted: each gateway's latest run, and earlier ones that have rows.
// Beyond maxWriters, as after a crash loop, it omits the oldest runs that have no effect on who serves a device.
func (t *Table) known() []*writerRows {
	hasRows := map[gateway.ID]bool{}
	for c := range maps.Values(t.writers) {
		hasRows[c.node] = hasRows[c.node] || c.first != nil
	}
	var cs, others []*writerRows
	for c := range maps.Values(t.writers) {
		switch latest := t.newest[c.node] == c; {
		case latest && hasRows[c.node]:
			cs = append(cs, c)
		case latest || c.first != nil:
			others = append(others, c)
		}
	}
	newestFirst := func(a, b *writerRows) int {
		return cmp.Or(cmp.Compare(b.incarnation, a.incarnation), a.compare(b.writer))
	}
	slices.SortFunc(cs, newestFirst)
	slices.SortFunc(others, newestFirst)
	cs = append(cs, others...)
	cs = cs[:min(len(cs), maxWriters)]
	slices.SortFunc(cs, func(a, b *writerRows) int { return a.compare(b.writer) })
	return cs
}

// Digest returns a summary of the table. Equal bytes mean equal contents, except for rows that only one side has
// expired, or has not published yet.
func (t *Table) Digest() []byte {
	t.mu.Lock()
	var w []wireWriter
	for _, c := range t.known() {
		w = append(w, wireWriter{Node: c.node[:], Incarnation: c.incarnation, To: t.published(c), More: t.isNewer(c)})
	}
	t.mu.Unlock()
	b, _ := encoder.Marshal(w) // never fails: bytes and numbers
	return b
}

func decodeSessionDigest(b []byte) (map[writer]wireWriter, error) {
	known := map[writer]wireWriter{}
	if len(b) == 0 {
		return known, nil
	}
	var w []wireWriter
	if len(b) > 64<<10 {
		return nil, fmt.Errorf("%w: digest of %d bytes", ErrInvalidPart, len(b))
	}
	if err := decoder.Unmarshal(b, &w); err != nil {
		return nil, fmt.Errorf("%w: digest: %w", ErrInvalidPart, err)
	}
	if len(w) > maxWriters {
		return nil, fmt.Errorf("%w: digest of %d writers", ErrInvalidPart, len(w))
	}
	for _, c := range w {
		at, err := c.writer()
		if err != nil {
			return nil, err
		}
		known[at] = c
	}
	return known, nil
}

// Delta yields, in parts, the rows that a table with the given digest lacks; nil is the digest of an empty table. An
// error wrapping ErrInvalidPart ends the sequence. The caller owns the parts.
func (t *Table) Delta(digest []byte) iter.Seq2[[]byte, error] {
	return func(yield func([]byte, error) bool) {
		known, err := decodeSessionDigest(digest)
		if err != nil {
			yield(nil, err)
			return
		}
		for _, w := range splitRows(t.missing(known)) {
			if !yield(encoder.Marshal(w)) {
				return
			}
		}
	}
}

// missing returns copies of the rows that a peer lacks. The map holds the peer's digest.
func (t *Table) missing(known map[writer]wireWriter) (w []wireWriter) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, c := range t.known() {
		theirs, ok := known[c.writer]
		from := theirs.To
		awaited := theirs.More && !t.isNewer(c) // the peer waits for a last part, and the writer may have died
		if ok && from >= t.published(c) && !awaited {
			continue
		}
		w = append(w, t.rowsAfter(c, from))
	}
	return w
}

// rowsAfter returns copies of a writer's rows after a sequence number. t.mu is held.
func (t *Table) rowsAfter(c *writerRows, from uint64) wireWriter {
	if c.writer == t.self { // an unpublished row may have replaced a row that the peer lacks
		t.publish()
	}
	w := wireWriter{Node: c.node[:], Incarnation: c.incarnation, From: from, To: max(from, c.head), More: t.isNewer(c)}
	for r := c.last; r != nil && r.seq > from; r = r.previous {
		w.Rows = append(w.Rows, wireOf(r))
	}
	slices.Reverse(w.Rows)
	return w
}

// Mark returns the incarnation and the sequence number of the last row that this gateway has published.
func (t *Table) Mark() [2]uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.mark()
}

func (t *Table) mark() [2]uint64 {
	return [2]uint64{t.self.incarnation, t.published(t.writers[t.self])}
}

// Since returns this gateway's rows after a [Table.Mark] as parts for Merge, and the mark after them. The caller owns
// the parts.
func (t *Table) Since(mark [2]uint64) (parts [][]byte, next [2]uint64) {
	var rows []wireWriter
	t.mu.Lock()
	switch incarnation, seq := mark[0], mark[1]; {
	case incarnation != t.self.incarnation:
		rows = append(rows, t.rowsAfter(t.writers[t.self], 0))
	case mark != t.mark():
		rows = append(rows, t.rowsAfter(t.writers[t.self], seq))
	}
	next = t.mark()
	t.mu.Unlock()
	for _, w := range splitRows(rows) {
		part, _ := encoder.Marshal(w) // never fails: bytes and numbers
		parts = append(parts, part)
	}
	return parts, next
}

// splitRows splits rows into parts of at most maxRows.
func splitRows(all []wireWriter) (parts [][]wireWriter) {
	var part []wireWriter
	room := maxRows
	for _, c := range all {
		for len(c.Rows) > room {
			cut := c
			cut.Rows, c.Rows = c.Rows[:room], c.Rows[room:]
			cut.To = c.Rows[0].Seq - 1
			cut.More = true
			c.From = cut.To
			parts = append(parts, append(part, cut))
			part = nil
			room = maxRows
		}
		part = append(part, c)
		room -= len(c.Rows)
	}
	if len(part) > 0 {
		parts = append(parts, part)
	}
	return parts
}

func wireOf(r *row) wireRow {
	s := r.session()
	w := wireRow{
		Seq:       r.seq,
		Device:    slices.Clone(s.Device[:]),
		Term:      s.Term,
		Released:  s.Released,
		Since:     millis(s.Since),
		Handshake: millis(s.Handshake),
		Silent:    millis(s.Silent),
		Claimed:   s.Claimed,
		Resumed:   s.Resumed,
		Index:     s.Index,
		Previous:  s.Previous,
		Reset:     s.Reset,
		Local:     s.Local.AsSlice(),
		Roaming:   s.Roaming,
		Router:    s.Router,
	}
	if !s.Proxy.IsZero() {
		w.Proxy = slices.Clone(s.Proxy[:])
	}
	if !s.Home.IsZero() {
		w.Home = slices.Clone(s.Home[:])
	}
	if s.Endpoint.IsValid() {
		w.Endpoint, _ = s.Endpoint.MarshalBinary() // never fails, netip
	}
	if s.Received != ([12]byte{}) {
		w.Received = slices.Clone(s.Received[:])
	}
	if s.Sent != ([12]byte{}) {
		w.Sent = slices.Clone(s.Sent[:])
	}
	return w
}

func millis(at time.Time) int64 {
	if at.IsZero() {
		return 0
	}
	return at.UnixMilli()
}

func fromMillis(ms int64) time.Time {
	if ms == 0 {
		return time.Time{}
	}
	return time.UnixMilli(ms).UTC()
}

// session decodes a row.
func (w wireRow) session(serving gateway.ID) (Session, error) {
	s := Session{
		Gateway:   serving,
		Term:      w.Term,
		Released:  w.Released,
		Since:     fromMillis(w.Since),
		Handshake: fromMillis(w.Handshake),
		Silent:    fromMillis(w.Silent),
		Claimed:   w.Claimed,
		Resumed:   w.Resumed,
		Index:     w.Index,
		Previous:  w.Previous,
		Reset:     w.Reset,
		Roaming:   w.Roaming,
		Router:    w.Router,
	}
	s.Local, _ = netip.AddrFromSlice(w.Local)
	emptyOrOfSize := func(b []byte, size int) bool { return len(b) == 0 || len(b) == size }
	validIDs := len(w.Device) == len(s.Device) && emptyOrOfSize(w.Proxy, len(s.Proxy)) && emptyOrOfSize(w.Home, len(s.Home))
	validAddrs := len(w.Endpoint) <= 64 && (len(w.Local) == 0 || s.Local.IsValid())
	validTimestamps := emptyOrOfSize(w.Received, len(s.Received)) && emptyOrOfSize(w.Sent, len(s.Sent))
	if !validIDs || !validAddrs || !validTimestamps || max(w.Seq, w.Term, w.Reset) >= maxNumber {
		return Session{}, fmt.Errorf("%w: session out of bounds", ErrInvalidPart)
	}
	s.Device = model.Key(w.Device)
	copy(s.Received[:], w.Received)
	copy(s.Proxy[:], w.Proxy)
	copy(s.Home[:], w.Home)
	copy(s.Sent[:], w.Sent)
	if len(w.Endpoint) > 0 {
		if err := s.Endpoint.UnmarshalBinary(w.Endpoint); err != nil {
			return Session{}, fmt.Errorf("%w: endpoint: %w", ErrInvalidPart, err)
		}
		s.Endpoint = netip.AddrPortFrom(s.Endpoint.Addr().WithZone(""), s.Endpoint.Port())
	}
	return s, nil
}

// sessionRows is the decoded form of a wireWriter: the rows that one run of a gateway wrote with sequence numbers in
// (from, to]. seqs[i] is the sequence number of sessions[i].
type sessionRows struct {
	at       writer
	from, to uint64
	more     bool
	seqs     []uint64
	sessions []Session
}

func decodeSessionPart(b []byte) ([]sessionRows, error) {
	if len(b) > maxPart {
		return nil, fmt.Errorf("%w: part of %d bytes", ErrInvalidPart, len(b))
	}
	var w []wireWriter
	if err := decoder.Unmarshal(b, &w); err != nil {
		return nil, fmt.Errorf("%w: part: %w", ErrInvalidPart, err)
	}
	if len(w) > maxWriters {
		return nil, fmt.Errorf("%w: part of %d writers", ErrInvalidPart, len(w))
	}
	parts := make([]sessionRows, len(w))
	for i, c := range w {
		at, err := c.writer()
		if err != nil {
			return nil, err
		}
		p := sessionRows{at: at, from: c.From, to: c.To, more: c.More}
		last := c.From
		for _, r := range c.Rows {
			s, err := r.session(at.node)
			if err != nil {
				return nil, err
			}
			if r.Seq <= last || r.Seq > c.To {
				return nil, fmt.Errorf("%w: rows out of order", ErrInvalidPart)
			}
			last = r.Seq
			p.seqs = append(p.seqs, r.Seq)
			p.sessions = append(p.sessions, s)
		}
		parts[i] = p
	}
	return parts, nil
}

// Merge merges a part and then calls the subscribers. If the result behind is true, earlier rows are missing, and the
// caller should request a delta for this table's digest.
func (t *Table) Merge(b []byte) (behind bool, err error) {
	parts, err := decodeSessionPart(b)
	if err != nil {
		return false, err
	}
	t.mu.Lock()
	watch := servingChanges{t: t, before: map[model.Key]Session{}}
	renamed := false
	for _, p := range parts {
		if p.at.node == t.self.node {
			if p.at.incarnation == t.self.incarnation {
				continue // our own rows, sent back
			}
			if p.at.incarnation > t.self.incarnation {
				t.log.Warn("clock is behind that of an earlier run of this gateway", "incarnation", p.at.incarnation+1)
				t.raiseIncarnation(p.at.incarnation + 1)
				renamed = true
			}
		}
		behind = t.mergeRows(p, &watch) || behind
	}
	changes := watch.changes()
	subscribers := t.subscribers
	t.mu.Unlock()
	if renamed {
		loop.Wake(t.changed)
	}
	if len(changes) > 0 {
		for _, fn := range subscribers {
			fn(changes)
		}
	}
	return behind, nil
}

// mergeRows merges the rows of one writer and reports whether earlier rows are missing. In that case the writer's head
// is not advanced, so the next digest requests the missing rows.
//
// A gateway's new run replaces the earlier run only when its rows are complete. After [Table.Renew] the gateway's
// devices would otherwise have no serving gateway between two parts.
func (t *Table) mergeRows(p sessionRows, w *servingChanges) (behind bool) {
	c := t.writerOf(p.at)
	behind = p.from > c.head
	if t.isNewer(c) && (t.newest[c.node] == nil || (!behind && !p.more && p.to >= c.head)) {
		t.promote(c, w.note)
	}
	for i, s := range p.sessions {
		seen := c.head
		if old := t.rowOf(c, s.Device); old != nil {
			seen = old.seq
		}
		if p.seqs[i] <= seen || s.Handshake.Before(t.oldest) {
			continue
		}
		w.note(s.Device)
		t.setRow(c, s, p.seqs[i])
	}
	if !behind {
		c.head = max(c.head, p.to)
	}
	return behind
}

// Renew rewrites this gateway's rows under a higher incarnation, which is at least the given one. It is for a process
// that may have been restored from a snapshot: peers would ignore its next rows, whose numbers it has used before.
func (t *Table) Renew(incarnation uint64) {
	t.mu.Lock()
	t.raiseIncarnation(max(incarnation, t.self.incarnation+1))
	t.mu.Unlock()
	loop.Wake(t.changed)
}

// raiseIncarnation rewrites this gateway's rows under a higher incarnation. Peers treat the run with the highest
// incarnation as a gateway's latest run. An earlier run can have a higher incarnation than the current run if the clock
// was set back and the store was lost. Merge calls raiseIncarnation when a peer turns out to have rows of such a run.
// t.mu is held.
func (t *Table) raiseIncarnation(incarnation uint64) {
	old := t.writers[t.self]
	t.self.incarnation = incarnation
	t.unpublished = 0
	c := t.writerOf(t.self)
	t.promote(c, func(model.Key) {})
	for r := range old.rows() {
		c.head++
		t.setRow(c, r.session(), c.head)
	}
}

// servingChanges finds the devices whose current session changes.
type servingChanges struct {
	t      *Table
	before map[model.Key]Session // zero: no serving gateway
}

func (w *servingChanges) note(k model.Key) {
	if _, ok := w.before[k]; ok {
		return
	}
	var s Session
	if r := w.t.serving(k); r != nil {
		s = r.session()
	}
	w.before[k] = s
}

func (w *servingChanges) changes() (changed []Session) {
	for k, was := range w.before {
		var is Session
		if r := w.t.serving(k); r != nil {
			is = r.session()
		}
		if is == was {
			continue
		}
		if is.Gateway.IsZero() {
			is = was
			if r := w.t.latest(k); r != nil {
				is = r.session()
			}
			is.Released = true
		}
		changed = append(changed, is)
	}
	return changed
}
