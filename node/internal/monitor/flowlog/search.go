package flowlog

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"

	"gatemesh/node/api"
)

// Query selects records. A record must match all fields that are not zero.
type Query struct {
	From     Address  `cbor:"1,keyasint"` // matches the source before or after translation
	To       Address  `cbor:"2,keyasint"`
	Device   string   `cbor:"3,keyasint"` // a name that the device at either end had
	DeviceID uint64   `cbor:"4,keyasint"` // an alternative to Device
	Person   string   `cbor:"5,keyasint"`
	Since    int64    `cbor:"6,keyasint"` // Unix milliseconds
	Until    int64    `cbor:"7,keyasint"`
	After    Position `cbor:"8,keyasint"`
	Limit    int      `cbor:"9,keyasint"` // required
}

// Valid reports whether the answer to q fits a message of the mesh.
func (q *Query) Valid() bool { return q.Limit > 0 && q.Limit <= api.MaxFlows+1 }

// Address matches addresses and ports. A zero field matches all.
type Address struct {
	Prefix netip.Prefix `cbor:"1,keyasint"`
	Port   uint16       `cbor:"2,keyasint"`
}

// ParseAddress reads an address or a prefix, with or without ":PORT", or only ":PORT". An IPv6 address with a port is in brackets.
func ParseAddress(text string) (a Address, ok bool) {
	if a.Prefix, ok = parsePrefix(text); ok {
		return a, true
	}
	i := strings.LastIndexByte(text, ':')
	port, err := strconv.ParseUint(text[i+1:], 10, 16)
	if i < 0 || err != nil || port == 0 {
		return Address{}, false
	}
	a.Port = uint16(port)
	a.Prefix, ok = parsePrefix(text[:i])
	return a, ok
}

func parsePrefix(text string) (netip.Prefix, bool) {
	text = strings.TrimSuffix(strings.TrimPrefix(text, "["), "]")
	if a, err := netip.ParseAddr(text); err == nil {
		return netip.PrefixFrom(a.Unmap(), a.Unmap().BitLen()), true // servers with one socket for both versions log mapped addresses
	}
	p, err := netip.ParsePrefix(text)
	return p, err == nil || text == ""
}

func (a *Address) matches(b netip.AddrPort) bool {
	return (a.Port == 0 || a.Port == b.Port()) && (!a.Prefix.IsValid() || a.Prefix.Contains(b.Addr()))
}

func (q *Query) matches(r *Record) bool {
	isDevice := func(e *End) bool { return e.Device == q.Device || (q.DeviceID != 0 && e.DeviceID == q.DeviceID) }
	return r.End >= q.Since && (q.Until == 0 || r.Start <= q.Until) && (q.After == Position{} || q.After.Compare(r.Position) < 0) &&
		q.To.matches(r.To.Addr) && (q.From.matches(r.From.Addr) || q.From.matches(r.Translated)) &&
		(q.Device == "" || isDevice(&r.From) || isDevice(&r.To)) &&
		(q.Person == "" || strings.EqualFold(r.From.Person, q.Person) || strings.EqualFold(r.To.Person, q.Person))
}

// Answer is what one gateway has found.
type Answer struct {
	Frames   []byte   `cbor:"1,keyasint"`
	Warnings []string `cbor:"2,keyasint"` // why records may be missing
}

// Valid reports whether the answer is within its limits, and all of its frames can be decoded.
func (a *Answer) Valid() bool {
	for _, err := range records(a.Frames) {
		if err != nil {
			return false
		}
	}
	return len(a.Warnings) <= 8
}

// Records returns the records of a valid answer, in the order of [Position.Compare].
func (a *Answer) Records() (all []Record) {
	for r, err := range records(a.Frames) {
		if err == nil {
			all = append(all, *r)
		}
	}
	return all
}

// Search returns the first q.Limit records of this gateway that match, including open flows. The only error is that of ctx. Search
// may be called at any time from any goroutine.
func (l *Log) Search(ctx context.Context, q Query) (a Answer, err error) {
	found := selection{limit: q.Limit, kept: map[Position]Record{}}
	l.searchOpen(&q, &found) // first, so that a flow that ends meanwhile is found in a segment
	segments, unread := listSegments(l.cfg.Dir)
	for _, s := range slices.Backward(segments) {
		if ctx.Err() != nil {
			return Answer{}, context.Cause(ctx)
		}
		if s.begun.Add(segmentSpan).UnixMilli() < max(q.Since, found.last.Start) { // no flow in it is late enough
			break
		}
		b, err := os.ReadFile(s.path)
		for r, damage := range records(b) {
			if damage != nil {
				err = fmt.Errorf("%s: %w", s.path, damage)
			} else if q.matches(r) {
				found.add(r)
			}
		}
		unread = cmp.Or(unread, ignoreMissing(err)) // it may have been pruned
	}
	for _, r := range found.trim() {
		a.Frames = r.appendTo(a.Frames)
	}
	if unread != nil {
		a.Warnings = append(a.Warnings, "part of the flow log cannot be read: "+unread.Error())
	}
	for _, c := range l.gaps() {
		a.Warnings = append(a.Warnings, c.Text)
	}
	return a, nil
}

func (l *Log) searchOpen(q *Query, found *selection) {
	now, clock := l.cfg.Now(), l.cfg.Engine.Clock()
	l.mu.Lock()
	defer l.mu.Unlock()
	for f, r := range l.open {
		if r.State == Open {
			m := l.table.read(f)
			r.update(f.from, &m, now, clock)
		}
		if q.matches(&r) {
			found.add(&r)
		}
	}
}

// selection keeps the first records of a search.
type selection struct {
	limit int
	kept  map[Position]Record // at most twice the limit
	last  Position            // no record after this position is needed; zero: unknown
}

// add keeps a copy of r, which replaces an earlier record of the same flow.
func (s *selection) add(r *Record) {
	if s.last != (Position{}) && s.last.Compare(r.Position) < 0 {
		return
	}
	if s.kept[r.Position] = r.clone(); len(s.kept) >= 2*s.limit {
		s.trim()
	}
}

// trim discards the records beyond the limit, and returns the others in order.
func (s *selection) trim() []Record {
	all := slices.SortedFunc(maps.Values(s.kept), func(a, b Record) int { return a.Compare(b.Position) })
	if len(all) < s.limit {
		return all
	}
	for _, r := range all[s.limit:] {
		delete(s.kept, r.Position)
	}
	s.last = all[s.limit-1].Position
	return all[:s.limit]
}
