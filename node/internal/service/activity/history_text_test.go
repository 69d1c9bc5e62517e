package activity

import (
	"testing"

	"gatemesh/internal/gateway"
	"gatemesh/node/api"
	"gatemesh/node/internal/monitor/history"
)

func TestEventsNameTheirGateway(t *testing.T) {
	for want, e := range map[string]history.Event{
		"paris: this gateway is full": {Kind: api.EventFiring, Gateway: gateway.ID{1}, Text: "this gateway is full"},
		"gateway paris is down":       {Kind: api.EventAlertResolved, Gateway: gateway.ID{1}, Text: "gateway paris is down"},
		"of a later version?[2J":      {Kind: "new", Text: "of a later version\x1b[2J"},
	} {
		if got := describeIncident(history.Incident{Event: e}, func(gateway.ID) string { return "paris" }).Text; got != want {
			t.Errorf("describeIncident(%+v) has the text %q, want %q", e, got, want)
		}
	}
}

func TestForcedDrainsAreTrouble(t *testing.T) {
	events := []api.HistoryEvent{
		{Kind: api.EventUnready, Gateway: "a"},
		{Kind: api.MoveDrain, Gateway: "b"},
		{Kind: api.MoveDrain, Gateway: "a"},
		{Kind: api.EventReady, Gateway: "a"},
		{Kind: api.MoveDrain, Gateway: "a"},
	}
	markEmergencies(events)
	for i, e := range events {
		const drainWhileUnready = 2
		if want := i == drainWhileUnready; e.Trouble != want {
			t.Errorf("event %d is %+v, want Trouble = %v", i, e, want)
		}
	}
}
