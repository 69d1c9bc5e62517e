package activity

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/internal/gateway"
	"gatemesh/internal/printable"
	"gatemesh/node/api"
	"gatemesh/node/internal/monitor/history"
	"gatemesh/node/internal/service/members"
	"gatemesh/node/internal/service/request"
	"gatemesh/vpn"
)

const day = 24 * time.Hour

const (
	maxHistoryRows  = 1000 // maximum number of events, and of session records, in a response
	maxHistorySteps = 10_000
)

// History implements [api.ShowHistory].
func (s *Service) History(ctx context.Context, want api.HistoryQuery) (api.History, error) {
	now := s.cfg.Now()
	q, err := historyTime(want, now)
	if err != nil {
		return api.History{}, err
	}
	names, members := s.MembersEver()
	out := api.History{
		Since:    q.Since.UTC(),
		Until:    q.Until.UTC(),
		Events:   []api.HistoryEvent{},
		Sessions: []api.SessionRecord{},
	}
	if out.Device, err = s.historySubject(want.Of, names, &q); err != nil {
		return api.History{}, err
	}
	if !q.Gateway.IsZero() {
		out.Gateway = s.Namer(names)(q.Gateway)
	}
	a, err := s.cfg.History.Read(q)
	if want.Top > 0 && q.Device == nil {
		var unread error
		out.Busiest, unread = s.cfg.Fleet.BusiestDevices(ctx, want, q)
		if err == nil {
			err = unread
		}
	}
	if err != nil {
		out.Warning = "part of the history cannot be read at this gateway; try another gateway: " + err.Error()
	} else if problems := s.cfg.History.Check(); len(problems) > 0 {
		out.Warning = problems[0].Text
	}
	name := s.Namer(names)
	for _, e := range members {
		at := time.UnixMilli(e.Time)
		if q.Device == nil && (q.Gateway.IsZero() || q.Gateway == e.Gateway) &&
			!at.Before(q.Since) && !at.After(q.Until) {
			a.Events = append(a.Events, e)
		}
	}
	slices.SortStableFunc(a.Events, func(a, b history.Incident) int { return cmp.Compare(a.Time, b.Time) })
	for _, e := range a.Events[max(0, len(a.Events)-maxHistoryRows):] {
		out.Events = append(out.Events, describeIncident(e, name))
	}
	markEmergencies(out.Events)
	if q.Device != nil {
		a.Sessions, out.Sessions = s.sessionRecords(q, a.Sessions, name)
	}
	out.Omitted = len(a.Events) - len(out.Events) + len(a.Sessions) - len(out.Sessions)
	out.Step = int(a.Step.Seconds())
	out.Traffic = a.Traffic
	created := creationTime(members)
	for i := range out.Traffic {
		step := &out.Traffic[i]
		begin := step.Time
		end := step.Time.Add(a.Step)
		if !created.Before(begin) && created.Before(end) {
			begin = created
			out.Created = &created
		}
		if q.Device == nil && end.After(now) {
			step.Devices = float64(s.connectedAt(q.Gateway))
			s.adjustUnfinished(a.Shares[i].Devices, now.Sub(begin), a.Step)
		} else if begin.After(step.Time) {
			step.Devices *= a.Step.Seconds() / end.Sub(begin).Seconds()
			averageOver(a.Shares[i].Devices, end.Sub(begin), a.Step)
		}
		step.Devices = math.Round(step.Devices*10) / 10
		step.ByGateway = NamedShares(a.Shares[i], name)
		out.Rx += step.Rx
		out.Tx += step.Tx
	}
	return out, nil
}

// creationTime returns when the cluster's first gateway admitted itself, given the events of MembersEver. The time is
// zero if the store has forgotten that gateway.
func creationTime(members []history.Incident) time.Time {
	if len(members) == 0 {
		return time.Time{}
	}
	first := slices.MinFunc(members, func(a, b history.Incident) int { return cmp.Compare(a.Time, b.Time) })
	if first.Kind != api.EventJoined || !slices.Contains(first.By, first.Gateway) {
		return time.Time{}
	}
	return time.UnixMilli(first.Time).UTC()
}

// averageOver turns averages over a whole interval into averages over a part of the interval.
func averageOver(devices map[gateway.ID]float64, part, interval time.Duration) {
	for id := range devices {
		devices[id] *= interval.Seconds() / part.Seconds()
	}
}

// adjustUnfinished turns averages over a whole interval into averages over the elapsed part. During the first minute it
// uses the current numbers instead: gateways record their devices only every 15 s, and by their own clocks, so an
// average would show a dip or a peak that never happened.
func (s *Service) adjustUnfinished(devices map[gateway.ID]float64, elapsed, interval time.Duration) {
	if elapsed >= time.Minute {
		averageOver(devices, elapsed, interval)
		return
	}
	current := map[gateway.ID]float64{}
	for _, row := range s.cfg.SessionStats.Connected() {
		current[row.Gateway]++
	}
	for id := range devices {
		devices[id] = current[id]
	}
}

// historyTime applies defaults to a query's time range and interval, and validates them.
func historyTime(want api.HistoryQuery, now time.Time) (q history.Query, err error) {
	q.Until = want.Until
	if q.Until.IsZero() || q.Until.After(now) {
		q.Until = now
	}
	q.Since = want.Since
	if q.Since.IsZero() {
		q.Since = q.Until.Add(-day)
	}
	span := q.Until.Sub(q.Since)
	q.Step = time.Duration(want.Step) * time.Second
	if want.Step == 0 {
		q.Step = history.FineInterval
		if span > 2*day {
			q.Step = history.CoarseInterval * (1 + span/history.CoarseInterval/maxHistorySteps)
		}
	}
	switch {
	case span <= 0:
		return q, fault.Errorf(fault.Invalid, "use an earlier start time",
			"the start time %s is not before the end time", q.Since.Format(time.RFC3339))
	case q.Since.Unix() < 0 || span > 20*365*day:
		return q, fault.Errorf(fault.Invalid, "use a later start time", "no history goes back to %s",
			q.Since.Format(time.DateOnly))
	case want.Step < 0 || want.Step > int(365*day/time.Second) || q.Step%history.FineInterval != 0:
		return q, fault.Errorf(fault.Invalid, "use a multiple of 5 minutes, up to a year",
			"a step of %d s is not valid", want.Step)
	case want.Top < 0 || want.Top > api.MaxBusiest:
		return q, fault.Errorf(fault.Invalid, fmt.Sprintf("ask for at most %d devices", api.MaxBusiest),
			"cannot list the %d busiest devices", want.Top)
	case span/q.Step > maxHistorySteps:
		return q, fault.Errorf(fault.Invalid, "use a longer step or a shorter time range",
			"that would be more than %d steps", maxHistorySteps)
	}
	return q, nil
}

// MembersEver returns the names of all current and former gateways in the store, and their join, eviction and removal
// events.
func (s *Service) MembersEver() (names map[gateway.ID]string, events []history.Incident) {
	gateways := s.store.Gateways()
	admissions := s.store.Admissions()
	evictions := s.store.Evictions()
	removals := s.store.Removals()
	names = map[gateway.ID]string{}
	add := func(kind string, at time.Time, n gateway.ID, by ...gateway.ID) {
		events = append(events, history.Incident{
			Event: history.Event{Time: at.UnixMilli(), Kind: kind, Gateway: n},
			By:    by,
		})
	}
	for _, a := range admissions {
		names[gateway.IDOf(a.Key)] = a.Name
		add(api.EventJoined, a.At, gateway.IDOf(a.Key), a.Sponsor)
	}
	for _, v := range evictions {
		names[v.Node] = cmp.Or(v.Name, names[v.Node])
		add(api.EventEvicted, v.At, v.Node, v.By)
	}
	for n, at := range removals {
		add(api.EventRemoved, at, n)
	}
	for _, g := range gateways {
		names[g.Node] = cmp.Or(g.Name, names[g.Node])
	}
	return names, events
}

// Namer returns a function that looks up a gateway's name in names. A gateway that was reset gets its name from the
// history.
func (s *Service) Namer(names map[gateway.ID]string) func(gateway.ID) string {
	former := sync.OnceValue(s.cfg.History.Names)
	return func(n gateway.ID) string {
		if names[n] != "" {
			return names[n]
		}
		return printable.Text(members.Name(n, former()))
	}
}

// historySubject looks up the named device or gateway and stores it in q. For a device it also returns the name.
// Removed devices and gateways have a history too.
func (s *Service) historySubject(of string, names map[gateway.ID]string, q *history.Query) (device string, err error) {
	if of == "" {
		return "", nil
	}
	ref, onlyDevice := strings.CutPrefix(of, "device/")
	ref, onlyGateway := strings.CutPrefix(ref, "gateway/")
	var all []model.Gateway
	var words []string
	for n, name := range names {
		all = append(all, model.Gateway{Node: n, Name: name})
		words = append(words, name)
	}
	d := model.Device{}
	g := model.Gateway{}
	noDevice := model.ErrNotFound
	noGateway := model.ErrNotFound
	if !onlyGateway {
		d, noDevice = s.store.FindDevice(ref)
		if k, err := model.ParseKey(ref); err == nil && errors.Is(noDevice, model.ErrNotFound) {
			d = model.Device{Key: k, Name: ref}
			noDevice = nil
		}
	}
	if !onlyDevice {
		// Search the evicted gateways last, because a replacement gateway reuses the old gateway's name.
		g, noGateway = cluster.MatchGateway(s.store.AdmittedGateways(), ref)
		if errors.Is(noGateway, model.ErrNotFound) {
			g, noGateway = cluster.MatchGateway(all, ref)
		}
	}
	switch {
	case noDevice == nil && noGateway == nil:
		return "", fault.Errorf(fault.Ambiguous, fmt.Sprintf("use device/%s or gateway/%[1]s", ref),
			"%q is the name of both a device and a gateway", ref)
	case noDevice == nil:
		q.Device = &d.Key
		return d.Name, nil
	case noGateway == nil:
		q.Gateway = g.Node
		return "", nil
	case !errors.Is(noDevice, model.ErrNotFound):
		return "", request.DeviceError(ref, noDevice)
	case !errors.Is(noGateway, model.ErrNotFound):
		return "", request.GatewayError(ref, noGateway)
	}
	if !onlyGateway {
		if d, err = s.findOtherwise(ref); !errors.Is(err, model.ErrNotFound) {
			q.Device = &d.Key
			return d.Name, err
		}
	}
	slices.Sort(words)
	return "", fault.Errorf(fault.NotFound,
		api.DidYouMean(ref, words, "`gatemesh device list` and `gatemesh gateway list` list them"),
		"no device or gateway is called %.80q", of)
}

// findOtherwise returns the device that was last heard from an address, or the device with a name that was removed last.
// Only its key and name are sure to be set. If there is none, the error is model.ErrNotFound.
func (s *Service) findOtherwise(ref string) (model.Device, error) {
	if a, err := netip.ParseAddr(ref); err == nil {
		keys, err := s.cfg.SessionStats.LastHeardFrom(a)
		switch {
		case err != nil:
			return model.Device{}, err
		case len(keys) == 1:
			return s.store.Device(keys[0])
		case len(keys) > 1:
			return model.Device{}, fault.Errorf(fault.Ambiguous, "choose one from `gatemesh device list "+a.WithZone("").String()+"`",
				"%d devices were last heard from that address", len(keys))
		}
	}
	return s.store.LastRemovedDevice(ref)
}

// sessionRecords returns the session records that overlap the query's time range. The second result holds the last
// maxHistoryRows of those records, in API form.
func (s *Service) sessionRecords(
	q history.Query, all []history.SessionRecord, name func(gateway.ID) string,
) (some []history.SessionRecord, out []api.SessionRecord) {
	out = []api.SessionRecord{}
	serving, connected := s.cfg.SessionStats.ConnectedAt(*q.Device)
	for i, st := range all {
		told := api.SessionRecord{
			Gateway: name(st.Gateway),
			From:    st.From,
			Until:   &st.Until,
			Cause:   st.Cause,
			MTU:     st.MTU,
			Proxied: st.Proxied,
		}
		if st.Endpoint.IsValid() {
			told.Endpoint = vpn.AddrText(st.Endpoint)
		}
		if i == len(all)-1 && connected && serving == st.Gateway && s.cfg.Now().Sub(st.Until) < 2*history.FineInterval {
			told.Until = nil
		} else if st.Until.Before(q.Since) {
			continue
		}
		some = append(some, st)
		out = append(out, told)
	}
	return some, out[max(0, len(out)-maxHistoryRows):]
}

// connectedAt counts the devices connected to a gateway, or to any gateway if the ID is zero.
func (s *Service) connectedAt(gateway gateway.ID) (n int) {
	for _, row := range s.cfg.SessionStats.Connected() {
		if gateway.IsZero() || row.Gateway == gateway {
			n++
		}
	}
	return n
}

// NamedShares returns the API form of shares, rounded to one decimal. It adds up gateways that have the same name, such
// as a gateway and its replacement.
func NamedShares(shares history.Shares, name func(gateway.ID) string) api.Shares {
	named := func(byID map[gateway.ID]float64) map[string]float64 {
		out := make(map[string]float64, len(byID))
		for id, v := range byID {
			out[name(id)] = math.Round((out[name(id)]+v)*10) / 10
		}
		return out
	}
	return api.Shares{Devices: named(shares.Devices), Traffic: named(shares.Traffic)}
}

// eventTemplates holds the text of each event kind, and whether such an event can explain an outage. In a text, the
// placeholder BY stands for the gateways that recorded the event.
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
	api.EventSwitched:    {"", true},
	api.EventExpired:     {"", true},
	api.EventFiring:      {"", true},
	api.MoveFailover:     {"BY took over DEVICES of GATEWAY", true},
	api.MoveDrain:        {"GATEWAY handed DEVICES over to BY", false},
	api.MoveSpread:       {"GATEWAY gave DEVICES to BY, to share the load", false},
}

// describeIncident formats an incident. Its text may come from any gateway, so it is sanitized.
func describeIncident(e history.Incident, name func(gateway.ID) string) api.HistoryEvent {
	out := api.HistoryEvent{
		Time:    time.UnixMilli(e.Time).UTC(),
		Kind:    printable.Text(e.Kind),
		Devices: e.Devices,
		By:      []string{},
	}
	if !e.Gateway.IsZero() {
		out.Gateway = name(e.Gateway)
	}
	for _, n := range e.By {
		out.By = append(out.By, name(n))
	}
	slices.Sort(out.By)
	s := eventTemplates[e.Kind]
	text := strings.NewReplacer("GATEWAY", out.Gateway, "BY", api.Listed(out.By), "DEVICES",
		api.CountDevices(e.Devices)).Replace(s.text)
	// prefix the gateway's name, because an alert's text says only "this gateway"
	if s.text == "" && !slices.Contains(strings.Fields(e.Text), out.Gateway) {
		text = out.Gateway
	}
	if e.Kind == api.EventCutOff {
		text += " " + period(out.Time, time.UnixMilli(e.Until).UTC())
	}
	if e.Gap > 0 {
		out.Gap = request.Milliseconds(e.Gap)
		text += fmt.Sprintf(", at most %v after its last heartbeat",
			max(e.Gap.Round(time.Millisecond), time.Millisecond))
	}
	if text != "" && e.Text != "" {
		text += ": "
	}
	out.Text = text + printable.Text(e.Text)
	out.Trouble = s.trouble
	return out
}

// period formats a time range. The times must be in UTC.
func period(from, to time.Time) string {
	layout := time.TimeOnly
	if from.YearDay() != to.YearDay() {
		layout = time.DateTime
	}
	return fmt.Sprintf("from %s to %s UTC (%v)",
		from.Format(layout), to.Format(layout), to.Sub(from).Round(100*time.Millisecond))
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
				events[i].Trouble = true
				events[i].Text = e.Text + " because of a fault"
			}
		}
	}
}
