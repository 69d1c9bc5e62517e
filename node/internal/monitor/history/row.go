package history

import (
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/vpn"
)

// Resolutions at which traffic is kept: fine for recent days, coarse for older ones.
const (
	FineInterval   = 5 * time.Minute
	CoarseInterval = time.Hour
)

const (
	dayLength       = 24 * time.Hour
	fineIntervals   = int(dayLength / FineInterval)
	coarseIntervals = int(dayLength / CoarseInterval)

	// Limits per row; the newest entries are kept.
	maxSessions = 128
	maxEvents   = 4096
	maxText     = 600 // bytes

	lastMillisecond = 253_402_214_400_000 // in the year 9999; later times cannot be encoded as JSON
)

// series identifies a row: a device by a hash of its key, or one of the constants below.
type series uint64

const (
	gatewaySeries series = 0 // the gateway's total traffic, and its events
	// rx counts connected device-seconds, which can be summed over gateways; tx is 1 if the gateway ran
	connectedSeries series = 1
)

func seriesOf(k model.Key) series {
	sum := sha256.Sum256(k[:]) // a person can choose a key that begins like another device's key
	return max(series(binary.BigEndian.Uint64(sum[:])), connectedSeries+1)
}

// row holds one gateway's records of one series for one day.
type row struct {
	_        struct{}        `cbor:",toarray"`
	First    int             // the interval of the first point
	Points   []byte          // two amounts per interval: from and to the device
	Line     []byte          // three amounts per interval from First, for at most the intervals of Points; see rowOf
	Sessions []storedSession // sorted by From
	Events   []Event         // sorted by compareEvents
}

const (
	pointSize     = 4
	lineSize      = 6
	roundTripUnit = 100 * time.Microsecond
)

// storedSession is a session as one gateway recorded it. Times are Unix milliseconds.
type storedSession struct {
	_           struct{} `cbor:",toarray"`
	From, Until int64
	Endpoint    netip.AddrPort
	MTU         uint16
	Proxied     bool
}

// Event is something that a gateway did or saw.
type Event struct {
	Time    int64         `cbor:"1,keyasint"`           // milliseconds since 1970
	Kind    string        `cbor:"2,keyasint"`           // an event kind of api.Event, or a cause of api.Migration
	Gateway gateway.ID    `cbor:"3,keyasint"`           // the gateway concerned; zero: none
	Text    string        `cbor:"4,keyasint,omitempty"` // at most 600 bytes
	Devices int           `cbor:"5,keyasint,omitempty"`
	Gap     time.Duration `cbor:"6,keyasint,omitempty"` // see api.Migration
	Version uint64        `cbor:"7,keyasint,omitempty"` // grows when Devices or Gap change
	Former  uint64        `cbor:"8,keyasint,omitempty"` // for a rekeyed device: the series of its old key
	// for a start: the gateway's name, which may outlive its store entry
	Name string `cbor:"9,keyasint,omitempty"`

	Isolation bool `cbor:"10,keyasint,omitempty"` // see api.Event

	Device uint64 `cbor:"11,keyasint,omitempty"` // see About; 0: the event may concern any device
}

// About returns the event for one device's history only. With the zero key, it is in the history of no device.
func (e Event) About(device model.Key) Event {
	e.Device = uint64(seriesOf(device))
	return e
}

// compareEvents orders events. Two versions of the same event compare equal.
func compareEvents(a, b Event) int {
	return cmp.Or(cmp.Compare(a.Time, b.Time), strings.Compare(a.Kind, b.Kind),
		slices.Compare(a.Gateway[:], b.Gateway[:]),
		strings.Compare(a.Text, b.Text), cmp.Compare(a.Former, b.Former), strings.Compare(a.Name, b.Name))
}

// compareBools orders false before true.
func compareBools(a, b bool) int {
	switch {
	case a == b:
		return 0
	case a:
		return 1
	}
	return -1
}

func pointRow(interval int, rx, tx uint64) row {
	b := binary.BigEndian.AppendUint16(make([]byte, 0, pointSize), uint16(amountOf(rx)))
	return row{First: interval, Points: binary.BigEndian.AppendUint16(b, uint16(amountOf(tx)))}
}

// rowOf returns the row of one interval. Its Line has the expected messages, the lost messages and the longest round
// trip.
func rowOf(interval int, t total) row {
	r := pointRow(interval, t.rx, t.tx)
	if q := t.quality; q != (vpn.Quality{}) {
		for _, n := range [...]uint64{q.Expected, q.Lost, uint64((q.RoundTrip + roundTripUnit - 1) / roundTripUnit)} {
			r.Line = binary.BigEndian.AppendUint16(r.Line, uint16(amountOf(n)))
		}
	}
	return r
}

// quality returns what rowOf has stored for an interval.
func (r row) quality(interval int) vpn.Quality {
	if interval < r.First || interval >= r.First+len(r.Line)/lineSize {
		return vpn.Quality{}
	}
	at := func(i int) uint64 {
		return amount(binary.BigEndian.Uint16(r.Line[(interval-r.First)*lineSize+2*i:])).value()
	}
	return vpn.Quality{
		Expected:  at(0),
		Lost:      at(1),
		RoundTrip: time.Duration(min(at(2), uint64(time.Hour/roundTripUnit))) * roundTripUnit,
	}
}

// end returns the interval after the last point.
func (r row) end() int { return r.First + len(r.Points)/pointSize }

func (r row) point(interval int) (rx, tx uint64) {
	if interval < r.First || interval >= r.end() {
		return 0, 0
	}
	p := r.Points[(interval-r.First)*pointSize:]
	return amount(binary.BigEndian.Uint16(p)).value(), amount(binary.BigEndian.Uint16(p[2:])).value()
}

// merge returns the least upper bound of two rows, modifying neither. It is commutative, associative and idempotent.
func (r row) merge(o row) row {
	out := row{
		Sessions: union(r.Sessions, o.Sessions, maxSessions,
			func(a, b storedSession) int { return cmp.Compare(a.From, b.From) },
			func(a, b storedSession) int {
				return cmp.Or(cmp.Compare(a.Until, b.Until), a.Endpoint.Compare(b.Endpoint), cmp.Compare(a.MTU, b.MTU),
					compareBools(a.Proxied, b.Proxied))
			}),
		Events: union(r.Events, o.Events, maxEvents, compareEvents, func(a, b Event) int {
			return cmp.Or(cmp.Compare(a.Version, b.Version), cmp.Compare(a.Devices, b.Devices),
				cmp.Compare(a.Gap, b.Gap),
				compareBools(a.Isolation, b.Isolation))
		}),
	}
	if len(r.Points) == 0 {
		r, o = o, r
	}
	if len(o.Points) == 0 {
		if len(r.Points) > 0 {
			out.First = r.First
			out.Points = r.Points
			out.Line = r.Line
		}
		return out
	}
	out.First = min(r.First, o.First)
	out.Points = maxAmounts(r.Points, (r.First-out.First)*pointSize, o.Points, (o.First-out.First)*pointSize)
	out.Line = maxAmounts(r.Line, (r.First-out.First)*lineSize, o.Line, (o.First-out.First)*lineSize)
	return out
}

// maxAmounts returns the greater amount at each position of two lists, which begin at the given offsets in bytes.
func maxAmounts(a []byte, atA int, b []byte, atB int) []byte {
	if len(a) == 0 {
		atA = 0
	}
	if len(b) == 0 {
		atB = 0
	}
	out := make([]byte, max(atA+len(a), atB+len(b)))
	copy(out[atA:], a)
	to := out[atB:]
	for i := 0; i < len(b); i += 2 {
		binary.BigEndian.PutUint16(to[i:], max(binary.BigEndian.Uint16(to[i:]), binary.BigEndian.Uint16(b[i:])))
	}
	return out
}

// union merges two sorted lists and keeps the last elements, at most limit of them. Of two elements that the order
// function finds equal, union keeps only the one that the version function ranks higher.
func union[T any](a, b []T, limit int, order, version func(T, T) int) []T {
	switch {
	case len(a) == 0:
		return b
	case len(b) == 0:
		return a
	}
	all := slices.Concat(a, b)
	slices.SortFunc(all, func(x, y T) int {
		if c := order(x, y); c != 0 {
			return c
		}
		return version(y, x)
	})
	all = slices.CompactFunc(all, func(x, y T) bool { return order(x, y) == 0 })
	return all[max(0, len(all)-limit):]
}

// coarse downsamples a row from fine to coarse intervals, and drops its Line.
func (r row) coarse() row {
	const n = fineIntervals / coarseIntervals
	out := row{First: r.First / n, Sessions: r.Sessions, Events: r.Events}
	for hour := out.First; len(r.Points) > 0 && hour*n < r.end(); hour++ {
		var sumRx, sumTx uint64
		for i := range n {
			rx, tx := r.point(hour*n + i)
			sumRx += rx
			sumTx += tx
		}
		out.Points = append(out.Points, pointRow(0, sumRx, sumTx).Points...)
	}
	return out
}

var errMalformed = errors.New("malformed record")

// check validates a row from a file or a peer, for a day with the given number of intervals.
func (r row) check(intervals int) error {
	isTime := func(ms int64) bool { return ms >= 0 && ms < lastMillisecond }
	ok := r.First >= 0 && r.First < intervals && r.end() <= intervals && len(r.Points)%pointSize == 0 &&
		len(r.Line)%lineSize == 0 && len(r.Line)/lineSize <= len(r.Points)/pointSize &&
		len(r.Sessions) <= maxSessions && len(r.Events) <= maxEvents
	for _, s := range r.Sessions {
		ok = ok && isTime(s.From) && isTime(s.Until) && s.Endpoint.Addr().Zone() == ""
	}
	for _, e := range r.Events {
		ok = ok && isTime(e.Time) && len(e.Kind) <= 32 && len(e.Text) <= maxText && len(e.Name) <= maxText &&
			e.Devices >= 0 && e.Devices < 1<<24 && e.Gap >= 0
	}
	if !ok {
		return errMalformed
	}
	return nil
}

// encoding is deterministic, so that day files can be compared by checksum.
var encoding, _ = cbor.EncOptions{NilContainers: cbor.NilContainerAsEmpty}.EncMode()

func encode(v any) []byte {
	b, err := encoding.Marshal(v)
	if err != nil {
		panic(err) // structs of numbers and text always encode
	}
	return b
}

// record is a partial row, as written to the journal and sent to other gateways. It always uses fine intervals.
type record struct {
	_      struct{} `cbor:",toarray"`
	Day    day
	Series series
	Row    row
}

func (r record) valid() bool {
	return r.Day >= 0 && int64(r.Day) < lastMillisecond/dayLength.Milliseconds() && r.Row.check(fineIntervals) == nil
}

// decodeRecords decodes a sequence of records.
func decodeRecords(b []byte) (all []record, err error) {
	for len(b) > 0 {
		var r record
		if b, err = cbor.UnmarshalFirst(b, &r); err != nil || !r.valid() {
			return nil, errMalformed
		}
		all = append(all, r)
	}
	return all, nil
}

// day counts days since 1970, in UTC.
type day int32

func dayOf(t time.Time) day { return day(max(t.Unix(), 0) / int64(dayLength.Seconds())) }

func (d day) start() time.Time { return time.Unix(int64(d)*int64(dayLength.Seconds()), 0).UTC() }
