package history

import (
	"slices"
	"testing"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/node/api"
)

// An idle gateway has a share of zero, and a gateway that is down has no share.
func TestSharesOfIdleAndDeadGateways(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, all []*testGateway) {
		busy, idle, dead := all[0], all[1], all[2]
		time.Sleep(time.Minute)
		began := time.Now()
		dead.kill()
		time.Sleep(FineInterval)
		busy.carry(1)
		time.Sleep(FineInterval)
		dead.start()
		time.Sleep(time.Minute)
		a, err := busy.Read(Query{Since: began, Until: time.Now(), Step: FineInterval})
		if err != nil {
			t.Fatal(err)
		}
		const unknown = -1
		for g, want := range map[*testGateway][]float64{busy: {0, 300, 0}, idle: {0, 0, 0}, dead: {0, unknown, 0}} {
			var got []float64
			for _, s := range a.Shares {
				bytes, known := s.Traffic[g.id]
				if _, counted := s.Devices[g.id]; !known && !counted {
					bytes = unknown
				}
				got = append(got, bytes)
			}
			if !slices.Equal(got, want) {
				t.Errorf("the shares of gateway %d are %v, want %v", g.id[0], got, want)
			}
		}
	})
}

// A healed partition replaces the events that are marked as its symptoms, whatever their text is.
func TestCutOffReplacesMarkedEvents(t *testing.T) {
	a, b := gateway.ID{1}, gateway.ID{2}
	var got []string
	for _, e := range joinEvents([]dayRow{
		{dayFileID: dayFileID{Gateway: a}, row: row{Events: []Event{
			{Time: 1000, Kind: api.EventFailed, Gateway: b},
			{Time: 2000, Kind: api.EventFiring, Gateway: b, Text: "any text", Isolation: true},
			{Time: 3000, Kind: api.EventFiring, Gateway: b, Text: "a device is cut off"},
		}}},
		{dayFileID: dayFileID{Gateway: b}, row: row{Events: []Event{
			{Time: 1000, Kind: api.EventUnreachable, Gateway: a},
			{Time: 9000, Kind: api.EventUp, Gateway: a},
		}}},
	}) {
		got = append(got, e.Kind+": "+e.Text)
	}
	if want := []string{"cut off: ", "firing: a device is cut off"}; !slices.Equal(got, want) {
		t.Errorf("joinEvents = %q, want %q", got, want)
	}
}
