package client

import (
	"strings"
	"testing"
	"time"
)

// A device without a saved state can still see that its clock is wrong, if the clock shows 1970.
func TestClockWithoutStateIsBlamed(t *testing.T) {
	for year, cause := range map[int]struct{ want, notWant string }{
		1970: {want: "clock", notWant: "removed"},
		2026: {want: "removed", notWant: "clock"},
	} {
		now := func() time.Time { return time.Date(year, 1, 1, 0, 1, 0, 0, time.UTC) }
		c := &Client{store: new(Store), options: Options{Now: now}}
		if got := c.blameClock(reasonNoAnswer); !strings.Contains(got, cause.want) || strings.Contains(got, cause.notWant) {
			t.Errorf("in %d, blameClock = %q, want %q and not %q in it", year, got, cause.want, cause.notWant)
		}
	}
}
