package history

import (
	"cmp"
	"encoding/binary"
	"errors"
	"math/bits"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/cluster"
)

// The steps in which traffic is kept: at first, and when it is older.
const (
	FineStep   = 5 * time.Minute
	CoarseStep = time.Hour
)

const (
	dayLength   = 24 * time.Hour
	fineSteps   = int(dayLength / FineStep)
	coarseSteps = int(dayLength / CoarseStep)

	// Bounds of a row; the newest stay.
	maxStays  = 128
	maxEvents = 4096
	maxText   = 600 // bytes

	lastMillisecond = 253_402_214_400_000 // of the year 9999, after which a time has no JSON
)

// series names a row: a device by the beginning of its key, or one of these.
type series uint64

const (
	gatewaySeries   series = 0 // the traffic of all its devices, and its events
	connectedSeries series = 1 // rx is the seconds for which devices were connected, which add up over gateways
)

func seriesOf(k cluster.Key) series {
	return max(series(binary.BigEndian.Uint64(k[:])), connectedSeries+1)
}

// amount is a number as a float of 16 bits: exact below 2,048, and within 0.05 % above. A greater amount is a greater number.
type amount uint16

const maxAmount amount = 41 << 10 // a petabyte, so that no sum overflows

func amountOf(n uint64) amount {
	shift := bits.Len64(n) - 11
	if shift <= 0 {
		return amount(n)
	}
	return min(amount(shift<<10)+amount((n>>(shift-1)+1)>>1), maxAmount)
}

func (a amount) value() uint64 {
	if a = min(a, maxAmount); a < 1<<11 {
		return uint64(a)
	}
	return uint64(a&1023|1024) << (a>>10 - 1)
}

// row is what one gateway has recorded of one series on one day.
type row struct {
	_      struct{} `cbor:",toarray"`
	First  int      // the step of the first point
	Points []byte   // for each step two amounts: from and to the device
	Stays  []stay   // by From
	Events []Event  // by compareEvents
}

const pointSize = 4

// stay is a session as one gateway had it. Times are milliseconds since 1970.
type stay struct {
	_           struct{} `cbor:",toarray"`
	From, Until int64
	Endpoint    netip.AddrPort
}

// Event is something that a gateway did or saw.
type Event struct {
	Time    int64             `cbor:"1,keyasint"`           // milliseconds since 1970
	Kind    string            `cbor:"2,keyasint"`           // one of api.Event or api.Move
	Gateway cluster.GatewayID `cbor:"3,keyasint"`           // that it is about; zero: none
	Text    string            `cbor:"4,keyasint,omitempty"` // at most 600 bytes
	Devices int               `cbor:"5,keyasint,omitempty"`
	Gap     time.Duration     `cbor:"6,keyasint,omitempty"` // see api.Move
	Version uint64            `cbor:"7,keyasint,omitempty"` // grows when Devices or Gap change
	Former  uint64            `cbor:"8,keyasint,omitempty"` // of a device with a new key: the series of the old one
	Name    string            `cbor:"9,keyasint,omitempty"` // of a gateway that starts: the store forgets it
}

// compareEvents is 0 for two versions of one event.
func compareEvents(a, b Event) int {
	return cmp.Or(cmp.Compare(a.Time, b.Time), strings.Compare(a.Kind, b.Kind), slices.Compare(a.Gateway[:], b.Gateway[:]),
		strings.Compare(a.Text, b.Text), cmp.Compare(a.Former, b.Former), strings.Compare(a.Name, b.Name))
}

func pointRow(step int, rx, tx uint64) row {
	b := binary.BigEndian.AppendUint16(make([]byte, 0, pointSize), uint16(amountOf(rx)))
	return row{First: step, Points: binary.BigEndian.AppendUint16(b, uint16(amountOf(tx)))}
}

// end returns the step after the last point.
func (r row) end() int { return r.First + len(r.Points)/pointSize }

func (r row) point(step int) (rx, tx uint64) {
	if step < r.First || step >= r.end() {
		return 0, 0
	}
	p := r.Points[(step-r.First)*pointSize:]
	return amount(binary.BigEndian.Uint16(p)).value(), amount(binary.BigEndian.Uint16(p[2:])).value()
}

// merge returns the least row that includes both. It is commutative, associative and idempotent, and changes neither.
func (r row) merge(o row) row {
	out := row{
		Stays: union(r.Stays, o.Stays, maxStays,
			func(a, b stay) int { return cmp.Compare(a.From, b.From) },
			func(a, b stay) int { return cmp.Or(cmp.Compare(a.Until, b.Until), a.Endpoint.Compare(b.Endpoint)) }),
		Events: union(r.Events, o.Events, maxEvents, compareEvents, func(a, b Event) int {
			return cmp.Or(cmp.Compare(a.Version, b.Version), cmp.Compare(a.Devices, b.Devices), cmp.Compare(a.Gap, b.Gap))
		}),
	}
	if len(r.Points) == 0 {
		r, o = o, r
	}
	if len(o.Points) == 0 {
		if len(r.Points) > 0 {
			out.First, out.Points = r.First, r.Points
		}
		return out
	}
	out.First = min(r.First, o.First)
	out.Points = make([]byte, (max(r.end(), o.end())-out.First)*pointSize)
	copy(out.Points[(r.First-out.First)*pointSize:], r.Points)
	to := out.Points[(o.First-out.First)*pointSize:]
	for i := 0; i < len(o.Points); i += 2 {
		binary.BigEndian.PutUint16(to[i:], max(binary.BigEndian.Uint16(to[i:]), binary.BigEndian.Uint16(o.Points[i:])))
	}
	return out
}

// union returns the last elements of two sorted lists, at most limit. Of two that order calls equal the greater by version stays.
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

// coarse returns a row of fine steps in coarse ones.
func (r row) coarse() row {
	const n = fineSteps / coarseSteps
	out := row{First: r.First / n, Stays: r.Stays, Events: r.Events}
	for hour := out.First; len(r.Points) > 0 && hour*n < r.end(); hour++ {
		var sumRx, sumTx uint64
		for i := range n {
			rx, tx := r.point(hour*n + i)
			sumRx, sumTx = sumRx+rx, sumTx+tx
		}
		out.Points = append(out.Points, pointRow(0, sumRx, sumTx).Points...)
	}
	return out
}

var errMalformed = errors.New("malformed record")

// check returns an error unless a row from a file or a peer is in bounds for a day of that many steps.
func (r row) check(steps int) error {
	isTime := func(ms int64) bool { return ms >= 0 && ms < lastMillisecond }
	ok := r.First >= 0 && r.First < steps && r.end() <= steps && len(r.Points)%pointSize == 0 &&
		len(r.Stays) <= maxStays && len(r.Events) <= maxEvents
	for _, s := range r.Stays {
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

// encoding gives equal rows equal bytes, so that checksums tell whether two blocks differ.
var encoding, _ = cbor.EncOptions{NilContainers: cbor.NilContainerAsEmpty}.EncMode()

func encode(v any) []byte {
	b, err := encoding.Marshal(v)
	if err != nil {
		panic(err) // structs of numbers and text always encode
	}
	return b
}

// record is a part of a row, as it is written to the journal and sent to other gateways. Its steps are fine.
type record struct {
	_      struct{} `cbor:",toarray"`
	Day    day
	Series series
	Row    row
}

func (r record) valid() bool {
	return r.Day >= 0 && int64(r.Day) < lastMillisecond/dayLength.Milliseconds() && r.Row.check(fineSteps) == nil
}

// decodeRecords reads records that follow each other.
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
