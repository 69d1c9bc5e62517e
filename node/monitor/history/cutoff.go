package history

import (
	"slices"
	"strings"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

// A gateway on the minority side of a partition records the others as unreachable, and they record it as failed. Combining both
// records shows that no gateway failed.

// joinCutOffs replaces all events of a healed partition with one incident for each gateway of the minority side. Device
// migrations are kept. The incidents in all must have one recorder each, and be sorted by Time.
func joinCutOffs(all []Incident) []Incident {
	var cuts []Incident
	replaced := make([]bool, len(all))
	for i, e := range all {
		if e.Kind != api.EventUnreachable || replaced[i] {
			continue
		}
		if cut, ok := cutOffAt(all, replaced, i); ok {
			markReplaced(all, replaced, cut)
			cuts = append(cuts, cut)
		}
	}
	for i, e := range all {
		if !replaced[i] {
			cuts = append(cuts, e)
		}
	}
	slices.SortStableFunc(cuts, byTime)
	return cuts
}

// from returns the index of the first incident that is not before a time.
func from(all []Incident, time int64) int {
	i, _ := slices.BinarySearchFunc(all, Incident{Event: Event{Time: time}}, byTime)
	return i
}

// cutOffAt returns the cut-off incident that starts with all[i]. There is one if another gateway recorded the failure of
// all[i]'s recorder at about that time, and the two reconnected without a restart of either.
func cutOffAt(all []Incident, replaced []bool, i int) (cut Incident, ok bool) {
	began, gateway := all[i].Time, all[i].By[0]
	cut = Incident{Event: Event{Time: began, Kind: api.EventCutOff, Gateway: gateway}}
	for j := from(all, began-sameEvent.Milliseconds()); j < len(all) && all[j].Time <= began+sameEvent.Milliseconds(); j++ {
		e := all[j]
		if !replaced[j] && e.Kind == api.EventFailed && e.Gateway == gateway && !slices.Contains(cut.By, e.By[0]) {
			cut.By = append(cut.By, e.By[0])
		}
	}
	witnesses := slices.Clone(cut.By)
	for _, e := range all[i:] {
		started := e.Kind == api.EventStarted || e.Kind == api.EventRecovered
		switch {
		case len(witnesses) == 0, started && e.Gateway == gateway:
			return cut, false
		case started:
			witnesses = slices.DeleteFunc(witnesses, func(n cluster.GatewayID) bool { return n == e.Gateway })
		case e.Kind == api.EventUp && e.By[0] == gateway && slices.Contains(witnesses, e.Gateway):
			cut.Until = e.Time
			return cut, true
		}
	}
	return cut, false
}

// markReplaced marks the events that cut replaces: the loss and return of each link between the two sides, and events that
// repeat them.
func markReplaced(all []Incident, replaced []bool, cut Incident) {
	type link struct{ from, to cluster.GatewayID }
	lost, back := map[link]bool{}, map[link]bool{}
	for i := from(all, cut.Time-sameEvent.Milliseconds()); i < len(all) && all[i].Time <= cut.Until+2*sameEvent.Milliseconds(); i++ {
		e := all[i]
		l, about := link{e.By[0], e.Gateway}, e.Gateway == cut.Gateway
		switch {
		case replaced[i] || back[l] && l.from != l.to && e.Kind != api.EventFiring && e.Kind != api.EventSolved:
		case e.Kind == api.EventFailed && about, e.Kind == api.EventUnreachable && l.from == cut.Gateway:
			if e.Time <= cut.Time+sameEvent.Milliseconds() {
				replaced[i], lost[l] = true, true
			}
		case e.Kind == api.EventUp && lost[l]:
			replaced[i], back[l] = true, true
		case about && repeatsCutOff(e.Event):
			replaced[i] = true
		}
	}
}

// repeatsCutOff reports whether an event is the alert of either side, or the gateway's isolation.
func repeatsCutOff(e Event) bool {
	switch e.Kind {
	case api.EventFiring, api.EventSolved:
		return strings.Contains(e.Text, "is cut off")
	case api.EventUnready, api.EventReady:
		return strings.Contains(e.Text, "cannot reach other gateways")
	}
	return false
}
