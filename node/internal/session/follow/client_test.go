package follow

import (
	"testing"
	"time"

	"gatemesh/cluster/model"
)

func TestRecordOfASilentClient(t *testing.T) {
	for _, tc := range []struct {
		name    string
		apart   time.Duration
		removed bool
	}{
		{"a move and two handshakes between two pings", time.Second, false},
		{"three rekeys", 2 * time.Minute, true},
	} {
		c, start := newClient(model.Key{1}), time.Now()
		c.file.Client = &model.Client{Assigned: "b"}
		for i := range maxSilent {
			c.onServing(start.Add(time.Duration(i) * tc.apart))
		}
		if record, unsaved := c.record(); (unsaved && record == nil) != tc.removed {
			t.Errorf("%s: record() = %v, %v; want removed = %v", tc.name, record, unsaved, tc.removed)
		}
	}
}
