package client

import (
	"strings"
	"testing"
	"time"
)

func TestClockWithoutStateIsBlamed(t *testing.T) {
	for year, blamed := range map[int]bool{1970: true, 2026: false} {
		a := &Client{store: new(Store), options: Options{Now: func() time.Time { return time.Date(year, 1, 1, 0, 1, 0, 0, time.UTC) }}}
		if got := a.blameClock(reasonNoAnswer); strings.Contains(got, "clock") != blamed || strings.Contains(got, "removed") == blamed {
			t.Errorf("%d: %s", year, got)
		}
	}
}
