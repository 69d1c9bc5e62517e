package cli

import (
	"strings"
	"testing"
	"time"

	"gatemesh/node/api"
)

func TestShowProxiedDevice(t *testing.T) {
	got := deviceText(api.Device{Name: "laptop", Gateway: "b", Reach: &api.Reach{
		Proxy: "a", Dependent: true, Failures: []api.Failure{
			{Gateway: "b", Outcome: api.Survives, Successor: "a", Reason: "this"},
			{Gateway: "a", Outcome: api.CutOff, Reason: "that", Hint: "renew NAME"},
		},
	}}, time.Now())
	const end = `
last file  not recorded
reached    through a, which forwards its packets
NAT open   -
failover   if b dies, a takes over: this
failover   if a dies, laptop is cut off: that
           hint: renew laptop
`
	wantText(t, "deviceText", got, "\ngateway    b (depends on a)\n")
	if !strings.HasSuffix(got, end) {
		t.Errorf("deviceText =\n%s\nwant at the end%s", got, end)
	}
}

func TestShowOfflineDevice(t *testing.T) {
	got := deviceText(api.Device{Name: "shop", Gateway: "b", Problems: []string{api.DeviceOffline}}, time.Now())
	wantText(t, "deviceText", got, "\ngateway    b (device offline)\n")
}

func TestShowTransitions(t *testing.T) {
	at := time.Date(2030, 1, 2, 3, 4, 5, 6_700_000, time.UTC)
	now := at.In(time.FixedZone("", 3600))
	plain := deviceText(api.Device{Name: "laptop"}, now)
	for want, transitions := range map[string]api.Transitions{
		"\nNo transitions are recorded.\n": {},
		`
TIME                     GATEWAY  PHASE       REASON
2030-01-02 04:04:05.006  a        active      this (through the proxy b)
2030-01-02 04:04:06.006  c        initiating  that (3 times)
The list may be incomplete: no answer from b, d.
`: {Unanswered: []string{"b", "d"}, List: []api.Transition{
			{Time: at, Gateway: "a", Phase: "active", Reason: "this", Proxy: "b"},
			{Time: at.Add(time.Second), Gateway: "c", Phase: "initiating", Reason: "that", Repeats: 2},
		}},
	} {
		if got := deviceText(api.Device{Name: "laptop", Transitions: &transitions}, now); got != plain+want {
			t.Errorf("deviceText =\n%s\nwant at the end\n%s", got, want)
		}
	}
}
