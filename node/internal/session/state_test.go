package session

import (
	"slices"
	"testing"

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
	is := func(want State, ready bool) {
		t.Helper()
		got, reason := m.State()
		if got != want || m.Ready() != ready || (reason == "") != (want == StateActive || want == StateStandby) {
			t.Errorf("state %s because %q, ready %v; want %s, %v", got, reason, m.Ready(), want, ready)
		}
	}
	is(StateActive, true)
	standby = true
	is(StateStandby, true)
	if !m.Set(Draining, true) || m.Set(Draining, true) || len(m.changed) != 1 {
		t.Error("the core is not woken once")
	}
	is(StateDraining, true)
	m.Set(DataplaneDown, true)
	m.Set(DataplaneLost, true)
	is(StateUnavailable, false)
	m.Set(Starting, true)
	is(StateStarting, false)
	silenced = true
	is(StateSilenced, false)
	m.Set(Stopping, true)
	is(StateStopping, false)

	// Each condition ends by itself.
	m.Set(Starting|Stopping, false)
	silenced = false
	is(StateUnavailable, false)
	if !m.Set(DataplaneDown|DataplaneLost, false) || m.Set(DataplaneDown, false) {
		t.Error("a change is not reported once")
	}
	is(StateDraining, true)
}

func TestAnnouncements(t *testing.T) {
	var silenced bool
	var told []string
	m := &Manager{cfg: Config{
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
			t.Errorf("%011b: %+v, want %+v", c, got, want)
		}
	}
}
