package follow

import (
	"testing"
	"time"

	"gatemesh/cluster/model"
)

// A device loses its record as a client if it stays silent over several rekeys, but not over a burst of handshakes.
func TestRecordOfASilentClient(t *testing.T) {
	for _, tc := range []struct {
		name    string
		apart   time.Duration
		removed bool
	}{
		{"a move and two handshakes between two pings", time.Second, false},
		{"three rekeys", 2 * time.Minute, true},
	} {
		c := newClient(model.Key{1})
		start := time.Now()
		c.file.Client = &model.Client{Assigned: "b"}
		for i := range maxSilent {
			c.onServing(start.Add(time.Duration(i) * tc.apart))
		}
		if record, unsaved := c.record(); (unsaved && record == nil) != tc.removed {
			t.Errorf("%s: record() = %v, %v; want removed = %v", tc.name, record, unsaved, tc.removed)
		}
	}
}
