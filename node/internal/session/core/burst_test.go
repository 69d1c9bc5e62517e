package core

import (
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"gatemesh/internal/gateway"
	"gatemesh/internal/testenv/seeded"
	"gatemesh/vpn"
)

// Whenever backlogs come, backup peers get time for a retry, and rebalancing gets time for a round.
func TestBacklogsPostponeNothingForever(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
		var b burst
		var free time.Duration // since anything has last waited
		now := startTime
		lastTurn := startTime // when nothing had last waited for the time of a retry
		pauses := rapid.SliceOfN(rapid.IntRange(1, 60), 1, 4).Draw(t, "seconds between backlogs")
		for _, pause := range slices.Repeat(pauses, 150) {
			b.noteBacklog(now)
			for range pause {
				now = now.Add(time.Second)
				free += time.Second
				if b.defers(now) || b.within(stableAfter, now) {
					free = 0
				}
				if free > vpn.RekeyTimeout {
					lastTurn = now
				}
				if now.Sub(lastTurn) > maxBurst+dialRetry {
					t.Fatalf("work was postponed for %v, want at most %v", now.Sub(lastTurn), maxBurst+dialRetry)
				}
			}
		}
	})
}

// Handshakes of backup peers wait during a backlog and a little longer, but not for ever, and not if a gateway is down.
func TestDeferralOfBackupPeers(t *testing.T) {
	for name, c := range map[string]struct {
		backlog, want time.Duration
		gatewayDown   bool
	}{
		"short backlog":   {backlog: time.Second, want: 2 * time.Second},
		"long backlog":    {backlog: 10 * time.Second, want: 10*time.Second + burstLinger},
		"endless backlog": {backlog: time.Hour, want: maxDeferral},
		"gateway down":    {backlog: time.Hour, gatewayDown: true},
	} {
		l := newLoneCore()
		if c.gatewayDown {
			l.around.Settings.Admissions = []Admission{{ID: gateway.ID{2}}}
		}
		const step = 100 * time.Millisecond
		var deferred time.Duration
		for at := time.Duration(0); at < maxBurst+burstPause; at += step {
			l.backlog = at < c.backlog
			l.pass(step)
			if all := emitted[DeferBackupPeers](l); len(all) > 0 && all[len(all)-1] {
				deferred += step
			}
		}
		if (deferred - c.want).Abs() > step {
			t.Errorf("%s: deferred for %v, want %v", name, deferred, c.want)
		}
	}
}
