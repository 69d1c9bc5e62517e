package service

import (
	"fmt"
	"slices"
	"strings"
	"time"
	"unicode"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/monitor/history"
)

// eventTemplates holds, for each event kind, its text and whether it can explain an outage. BY stands for the gateways that
// recorded the event.
var eventTemplates = map[string]struct {
	text    string
	trouble bool
}{
	api.EventStarted:     {"GATEWAY started", false},
	api.EventRecovered:   {"GATEWAY started again", true},
	api.EventStopped:     {"GATEWAY was stopped", false},
	api.EventStalled:     {"GATEWAY was suspended", true},
	api.EventFailed:      {"BY lost contact with GATEWAY", true},
	api.EventUnreachable: {"BY could not reach GATEWAY, nor most other gateways", true},
	api.EventCutOff:      {"GATEWAY was cut off", true},
	api.EventUp:          {"BY reached GATEWAY again", false},
	api.EventLeft:        {"GATEWAY left the cluster", false},
	api.EventReady:       {"GATEWAY is ready", false},
	api.EventUnready:     {"GATEWAY takes no devices", true},
	api.EventProbe:       {"GATEWAY", true},
	api.EventDraining:    {"GATEWAY began to drain", false},
	api.EventDrained:     {"GATEWAY could not transfer DEVICES", true},
	api.EventJoined:      {"GATEWAY joined the cluster", false},
	api.EventEvicted:     {"GATEWAY was evicted at BY", true},
	api.EventRemoved:     {"GATEWAY was removed", false},
	api.EventRotated:     {"keys at BY", false},
	api.EventRekeyed:     {"the device got a new key", false},
	api.EventExpired:     {"", true},
	api.EventFiring:      {"", true},
	api.MoveFailover:     {"BY took over DEVICES of GATEWAY", true},
	api.MoveDrain:        {"GATEWAY handed DEVICES over to BY", false},
	api.MoveSpread:       {"GATEWAY gave DEVICES to BY, to share the load", false},
}

// describeIncident formats an incident. Its text may come from any gateway, so it is sanitized.
func describeIncident(e history.Incident, name func(cluster.GatewayID) string) api.HistoryEvent {
	out := api.HistoryEvent{Time: time.UnixMilli(e.Time).UTC(), Kind: printable(e.Kind), Devices: e.Devices, By: []string{}}
	if !e.Gateway.IsZero() {
		out.Gateway = name(e.Gateway)
	}
	for _, n := range e.By {
		out.By = append(out.By, name(n))
	}
	slices.Sort(out.By)
	s := eventTemplates[e.Kind]
	text := strings.NewReplacer("GATEWAY", out.Gateway, "BY", listed(out.By), "DEVICES", countDevices(e.Devices)).Replace(s.text)
	if s.text == "" && !slices.Contains(strings.Fields(e.Text), out.Gateway) { // an alert's text says only "this gateway"
		text = out.Gateway
	}
	if e.Kind == api.EventCutOff {
		text += " " + period(out.Time, time.UnixMilli(e.Until).UTC())
	}
	if e.Gap > 0 {
		out.Gap = milliseconds(e.Gap)
		text += fmt.Sprintf(", at most %v after its last heartbeat", max(e.Gap.Round(time.Millisecond), time.Millisecond))
	}
	if text != "" && e.Text != "" {
		text += ": "
	}
	out.Text, out.Trouble = text+printable(e.Text), s.trouble
	return out
}

// period formats a time range. The times must be in UTC.
func period(from, to time.Time) string {
	layout := time.TimeOnly
	if from.YearDay() != to.YearDay() {
		layout = time.DateTime
	}
	return fmt.Sprintf("from %s to %s UTC (%v)", from.Format(layout), to.Format(layout), to.Sub(from).Round(100*time.Millisecond))
}

// markEmergencies marks the drains that were forced by a fault rather than requested for maintenance.
func markEmergencies(events []api.HistoryEvent) {
	unready := map[string]bool{}
	for i, e := range events {
		switch e.Kind {
		case api.EventUnready, api.EventReady:
			unready[e.Gateway] = e.Kind == api.EventUnready
		case api.MoveDrain:
			if unready[e.Gateway] {
				events[i].Trouble, events[i].Text = true, e.Text+" because of its fault"
			}
		}
	}
}

// printable replaces control and other non-graphic characters with spaces, making s safe for a terminal.
func printable(s string) string {
	return strings.Map(func(r rune) rune {
		if unicode.IsGraphic(r) {
			return r
		}
		return ' '
	}, s)
}
