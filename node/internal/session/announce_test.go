package session

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/internal/peers"
)

func TestAnnouncements(t *testing.T) {
	var silenced bool
	var told []string
	m := &Manager{failover: newFailoverQueue(), cfg: Config{
		Silenced: func() bool { return silenced },
		Publish: func(e api.Event) {
			if told = append(told, e.Kind+": "+e.Text); e.Isolation {
				told = append(told, "by isolation")
			}
		},
	}}
	m.conditions.set(Starting, true)
	m.announcements.why, m.announcements.last = map[Condition]string{}, whileStarting

	m.Set(Starting, false)
	m.SetFault(UplinkDown, "no answer")
	m.SetFault(HostBroken, "no table")
	m.SetFault(HostBroken, "")
	m.SetFault(UplinkDown, "")
	m.Set(Draining, true)
	m.Set(Isolated, true)
	m.Set(Isolated, false)
	m.Set(Draining, false)
	m.Set(Isolated, true)
	m.Set(Isolated, false)
	silenced = true
	m.SilencedChanged()
	want := []string{
		"ready: it has started", "unready: no answer", "unready: no table", "unready: no answer",
		"ready: it takes devices again (before: its probe of the network behind it has failed)",
		"unready: it cannot reach other gateways and receives nothing from devices", "by isolation",
		"ready: it takes devices again (before: drained)",
		"unready: it cannot reach other gateways and receives nothing from devices", "by isolation",
		"ready: it takes devices again (before: it cannot reach other gateways and receives nothing from devices)", "by isolation",
		"unready: " + silencedReason,
	}
	if !slices.Equal(told, want) {
		t.Errorf("events %q, want %q", told, want)
	}
}

func TestPingWaitsForHeartbeatsAndFailover(t *testing.T) {
	for _, stuck := range []string{"", "heartbeats", "failover"} {
		synctest.Test(t, func(t *testing.T) {
			m := &Manager{
				failover: newFailoverQueue(), ownership: map[cluster.Key]ownership{{}: passive},
			}
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			if stuck != "heartbeats" {
				time.AfterFunc(time.Second, func() { m.lease.onHeartbeat(time.Now(), peers.View{}) })
			}
			if stuck != "failover" {
				go func() {
					select {
					case <-m.failover.wakeup:
					case <-ctx.Done():
					}
				}()
			}
			if m.Ping(ctx); (ctx.Err() != nil) != (stuck != "") {
				t.Errorf("with %q stuck: %v", stuck, ctx.Err())
			}
		})
	}
}
