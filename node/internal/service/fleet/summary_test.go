package fleet

import (
	"fmt"
	"reflect"
	"testing"
	"time"

	"gatemesh/node/api"
)

func TestSummaryOfLines(t *testing.T) {
	all := tallies{}
	for _, ms := range []time.Duration{900, 0, 0, 10, 20} {
		all.add("", deviceFigures{connected: true, line: api.LineOf(100, 3, ms*time.Millisecond)})
	}
	all.add("", deviceFigures{silent: true, needsFile: true, line: api.LineOf(100, 100, time.Second)})
	want := []api.TagSummary{{
		Devices:   6,
		Connected: 5,
		Silent:    1,
		NeedsFile: 1,
		Packets:   500,
		Loss:      3,
		Lossy:     true,
		RoundTrip: 20,
		Versions:  []api.Facet{},
	}}
	if got := all.summaries(); !reflect.DeepEqual(got, want) {
		t.Errorf("summaries() = %+v, want %+v", got, want)
	}
}

func TestSummaryBoundsVersions(t *testing.T) {
	all := tallies{}
	all.add("", deviceFigures{})
	for i := range 12 {
		all.add("", deviceFigures{version: fmt.Sprint("v", i%11)})
	}
	sum := all.summaries()[0]
	const want = "[{v0 v0 2} {v10 v10 1} {v9 v9 1} {v8 v8 1}] 7"
	if got := fmt.Sprint(sum.Versions, sum.OtherVersions); got != want {
		t.Errorf("the listed versions and the count of the others are %s, want %s", got, want)
	}
}
