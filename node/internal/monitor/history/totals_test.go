package history

import (
	"slices"
	"testing"
	"time"

	"gatemesh/cluster/model"
)

func TestTotalsCoverTheirPeriod(t *testing.T) {
	inBubble(t, 2, func(t *testing.T, all []*testGateway) {
		a, b := all[0], all[1]
		keys := make([]model.Key, fewRows+1)
		for i := range keys {
			keys[i] = deviceKey(i)
		}
		time.Sleep(time.Minute) // traffic at the very start of an interval may count for the interval before
		a.carry(3)
		early := time.Now()
		time.Sleep(FineInterval)
		a.carry(2)
		b.carry(1)
		late := time.Now()
		for _, where := range []string{"head", "day files"} {
			for _, some := range [][]model.Key{keys[:3], keys} {
				want := []Total{{keys[0], 200, 400}, {keys[1], 100, 200}, {keys[2], 0, 0}}
				if got := b.Totals(t.Context(), some, late)[:3]; !slices.Equal(got, want) {
					t.Errorf("from the %s, Totals of %d devices begins with %v, want %v", where, len(some), got, want)
				}
			}
			for q, want := range map[Query][]Total{
				{Since: early, Until: late}:                {{keys[0], 300, 600}, {model.Key{}, 200, 400}},
				{Since: early, Until: early}:               {{model.Key{}, 100, 200}, {keys[0], 100, 200}},
				{Since: early, Until: late, Gateway: b.id}: {{keys[0], 100, 200}},
			} {
				if got, err := b.Busiest(t.Context(), q, []model.Key{keys[0], keys[2]}, 2); err != nil || !slices.Equal(got, want) {
					t.Errorf("from the %s, Busiest(%+v) = %v, %v; want %v", where, q, got, err, want)
				}
			}
			b.compact()
		}
	})
}
