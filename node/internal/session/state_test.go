package session

import (
	"testing"

	"gatemesh/node/api"
)

func TestState(t *testing.T) {
	var silenced, standby bool
	m := &Manager{drainWakeup: make(chan struct{}, 1), cfg: Config{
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
	if !m.Set(Draining, true) || m.Set(Draining, true) || len(m.drainWakeup) != 1 {
		t.Error("the drain loop is not woken once")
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
