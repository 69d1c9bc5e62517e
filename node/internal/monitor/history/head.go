package history

import (
	"maps"
	"slices"

	"github.com/fxamacker/cbor/v2"
)

// dayHead holds one gateway's rows of one day that are not in the day file yet. The zero value is empty.
//
// Every gateway has a row for each connected device, so the rows are kept encoded, in less than half of the memory. The
// events are kept apart and not encoded: few rows have any, but the gateway's row may have thousands, and that row
// changes several times a second.
type dayHead struct {
	encoded map[series]string // all rows, without their events
	events  map[series][]Event
}

func newDayHead() dayHead {
	return dayHead{encoded: map[series]string{}, events: map[series][]Event{}}
}

func (h dayHead) count() int { return len(h.encoded) }

func (h dayHead) has(s series) bool { return h.encoded[s] != "" }

// series returns the series that have a row, unsorted. The caller owns the slice.
func (h dayHead) series() []series { return slices.Collect(maps.Keys(h.encoded)) }

// row returns the row of a series, or the zero row if there is none.
func (h dayHead) row(s series) (r row) {
	if !h.has(s) {
		return r
	}
	if err := cbor.Unmarshal([]byte(h.encoded[s]), &r); err != nil {
		panic(err) // merge has encoded the row
	}
	r.Events = h.events[s]
	return r
}

// merge merges r into the row of a series. h must come from newDayHead.
func (h dayHead) merge(s series, r row) {
	r = h.row(s).merge(r)
	if len(r.Events) > 0 {
		h.events[s] = r.Events
	}
	r.Events = nil
	h.encoded[s] = string(encode(r))
}

// source returns the rows for writing a day file.
func (h dayHead) source() source {
	return source{
		intervals: fineIntervals,
		series:    h.series(),
		row:       func(s series) (row, error) { return h.row(s), nil },
	}
}
