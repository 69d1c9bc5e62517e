package session

import (
	"testing"

	"github.com/google/go-cmp/cmp"

	"gatemesh/node/api"
	"gatemesh/node/internal/session/core"
)

func TestState(t *testing.T) {
	var silenced, standby bool
	m := &Manager{changed: make(chan struct{}, 1), cfg: Config{
		Silenced: func() bool { return silenced },
		Offer:    func() (int, bool) { return 1, standby },
		Publish:  func(api.Event) {},
	}}
	const ready, unready = true, false
	wantState := func(want State, wantReady bool) {
		t.Helper()
		got, reason := m.State()
		if got != want {
			t.Errorf("State() = %s, want %s", got, want)
		}
		if needsReason := want != StateActive && want != StateStandby; (reason != "") != needsReason {
			t.Errorf("state %s has the reason %q, want a reason: %v", got, reason, needsReason)
		}
		if m.Ready() != wantReady {
			t.Errorf("in state %s, Ready() = %v, want %v", got, m.Ready(), wantReady)
		}
	}
	wantState(StateActive, ready)
	standby = true
	wantState(StateStandby, ready)

	// Each further condition takes precedence over the earlier conditions.
	if !m.Set(Draining, true) {
		t.Error("Set of a new condition reports no change")
	}
	if m.Set(Draining, true) {
		t.Error("Set of a condition that is set reports a change")
	}
	if len(m.changed) != 1 {
		t.Error("Set has not woken the core")
	}
	wantState(StateDraining, ready)
	m.Set(DataplaneDown, true)
	m.Set(DataplaneLost, true)
	wantState(StateUnavailable, unready)
	m.Set(Starting, true)
	wantState(StateStarting, unready)
	silenced = true
	wantState(StateSilenced, unready)
	m.Set(Stopping, true)
	wantState(StateStopping, unready)

	// Clearing a condition leaves the others set.
	m.Set(Starting|Stopping, false)
	silenced = false
	wantState(StateUnavailable, unready)
	if !m.Set(DataplaneDown|DataplaneLost, false) {
		t.Error("clearing two conditions reports no change")
	}
	if m.Set(DataplaneDown, false) {
		t.Error("clearing a condition again reports a change")
	}
	wantState(StateDraining, ready)
}

// An event is published whenever the gateway becomes ready or unready, or has another reason to be unready.
func TestAnnouncements(t *testing.T) {
	var silenced bool
	var events []string
	m := &Manager{cfg: Config{
		Silenced: func() bool { return silenced },
		Publish: func(e api.Event) {
			events = append(events, e.Kind+": "+e.Text)
			if e.Isolation {
				events = append(events, "by isolation")
			}
		},
	}}
	m.conditions.set(Starting, true)
	m.announcements.why = map[Condition]string{}
	m.announcements.last = whileStarting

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
		"ready: it has started",
		"unready: no answer",
		"unready: no table",
		"unready: no answer",
		"ready: it takes devices again (before: its probe of the network behind it has failed)",
		"unready: it cannot reach other gateways and receives nothing from devices", "by isolation",
		"ready: it takes devices again (before: drained)",
		"unready: it cannot reach other gateways and receives nothing from devices", "by isolation",
		"ready: it takes devices again (before: it cannot reach other gateways and receives nothing from devices)", "by isolation",
		"unready: " + silencedReason,
	}
	if diff := cmp.Diff(want, events); diff != "" {
		t.Errorf("events (-want +got):\n%s", diff)
	}
}

func TestConditionsAsTheCoreSeesThem(t *testing.T) {
	for c, want := range map[Condition]core.Own{
		0:                             {},
		Isolated:                      {},
		full:                          {Full: true},
		Starting:                      {Starting: true},
		Starting | HostBroken:         {Starting: true, Health: core.Faulty, Duty: core.Evacuating},
		DataplaneDown:                 {Health: core.Unready},
		DataplaneDown | DataplaneLost: {Health: core.Unready, Duty: core.Evacuating, Lifecycle: core.DataplaneLost},
		Surplus:                       {Health: core.Unready, Duty: core.Evacuating},
		Surplus | Outdated:            {Health: core.Faulty, Duty: core.Evacuating},
		Stuttering:                    {},
		Stuttering | SteppedBack:      {Health: core.Unready, Duty: core.Evacuating},
		Draining:                      {Duty: core.Draining},
		Draining | UplinkDown:         {Health: core.Faulty, Duty: core.Draining},
		Stopping:                      {Lifecycle: core.Stopping},
		Stopping | DataplaneLost:      {Duty: core.Evacuating, Lifecycle: core.Stopping},
	} {
		if got := c.own(); got != want {
			t.Errorf("Condition(%011b).own() = %+v, want %+v", c, got, want)
		}
	}
}
