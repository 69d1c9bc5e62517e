package expiry

import (
	"testing"
	"time"

	"gatemesh/cluster/model"
)

// A device that a wrong clock has expired works again when the clock is corrected, and later expires again.
func TestClockGoesBack(t *testing.T) {
	at := time.Date(2026, 11, 20, 12, 0, 0, 0, time.UTC)
	var now time.Time
	x := New(Config{Now: func() time.Time { return now }})
	d := model.Device{Key: model.Key{1}, Name: "guest", Enabled: true, Expires: at}
	x.set(d.Key, &model.DeviceRecord{Device: d})
	const day = 24 * time.Hour
	for _, step := range []struct {
		since                   time.Duration // the clock, relative to the expiry
		expiring, ends, expired bool
	}{
		{since: -100 * day},
		{since: 365 * day, ends: true, expired: true},
		{since: -100 * day},
		{since: 365 * day, ends: true, expired: true},
		{since: -day, expiring: true},
		{since: 0, ends: true, expired: true},
		{since: -time.Minute, expired: true}, // a small step readmits no device
		{since: 365 * day, expired: true},
		{since: time.Hour, expired: true},
	} {
		now = at.Add(step.since)
		ended, _ := x.advance(now, time.Time{})
		got := [...]bool{x.Expiring() != "", len(ended) > 0, x.Expired(d)}
		if want := [...]bool{step.expiring, step.ends, step.expired}; got != want {
			t.Errorf("%v after the expiry: expiring, ends and expired are %v, want %v", step.since, got, want)
		}
	}
}
