package membership

import (
	"testing"
	"time"

	"gatemesh/node/internal/peers"
)

func TestFateOfEphemeralGateway(t *testing.T) {
	const minute, hour = time.Minute, time.Hour
	type members = []memberState
	alive := func(since time.Duration) memberState {
		return memberState{ephemeral: true, alive: true, since: since, markSeen: since}
	}
	lost := func(since time.Duration) memberState {
		return memberState{ephemeral: true, since: since, lost: true, settled: true, wasLinked: true, markSeen: 90 * day}
	}
	marked := func(m memberState, since time.Duration) memberState {
		m.marked, m.markSeen, m.markedFor = true, since, since
		return m
	}
	with := func(m memberState, change func(*memberState)) memberState { change(&m); return m }
	old, silent, dead := alive(90*day), lost(hour), marked(lost(2*day), day)
	neverLinked := with(silent, func(m *memberState) { m.lost, m.settled, m.wasLinked = false, false, false })
	for name, c := range map[string]struct {
		members members // the first is decided on, and the last is this gateway
		want    fate
	}{
		"alive":       {members{old, old}, keep},
		"too early":   {members{lost(9 * minute), old, old}, keep},
		"permanent":   {members{with(silent, func(m *memberState) { m.ephemeral = false }), old, old}, keep},
		"larger side": {members{silent, old, old}, remove},
		"suspended gateways do not vote": {
			members{silent, with(silent, func(m *memberState) { m.suspended = true }), old, old}, remove,
		},

		"tie":                            {members{silent, old}, mark},
		"tie of four":                    {members{silent, silent, old, old}, mark},
		"two of three":                   {members{silent, silent, old}, mark},
		"lost at different times":        {members{silent, lost(2 * hour), lost(3 * hour), old, old}, mark},
		"connected during the split":     {members{silent, alive(50 * minute), alive(50 * minute), old}, mark},
		"connected just before":          {members{silent, alive(hour + time.Second), old}, mark},
		"never linked":                   {members{neverLinked, old, old}, mark},
		"mark was cleared a moment ago":  {members{with(silent, func(m *memberState) { m.markSeen = minute }), old}, keep},
		"smaller side with replacements": {members{dead, dead, alive(day), alive(day), alive(day), old}, keep},

		"earlier deaths do not vote":        {members{silent, dead, dead, old, old}, remove},
		"marked since the failure, it does": {members{silent, marked(silent, 50*minute), old, old}, mark},
		"after a brief link, they do": {
			members{with(silent, func(m *memberState) { m.settled = false }), dead, dead, old, old}, mark,
		},

		"returned":      {members{marked(alive(time.Second), day), old}, unmark},
		"after 29 days": {members{marked(lost(40*day), 29*day), old}, keep},
		"after 30 days": {members{marked(lost(40*day), 30*day), old}, remove},
		"after 30 days, never linked": {
			members{with(marked(neverLinked, hour), func(m *memberState) { m.markedFor = 30 * day }), alive(hour)}, remove,
		},
		"an old mark has just arrived": {
			members{with(marked(neverLinked, minute), func(m *memberState) { m.markedFor = 40 * day }), old}, keep,
		},
		"an old mark, but linked an hour ago": {
			members{with(marked(silent, 20*minute), func(m *memberState) { m.markedFor = 40 * day }), old}, keep,
		},
		"a mark of the future":       {members{with(dead, func(m *memberState) { m.markedLater = true }), old}, unmark},
		"a marked permanent gateway": {members{with(dead, func(m *memberState) { m.ephemeral = false }), old}, unmark},
		"a member has changed sides": {
			members{dead, dead, dead, with(alive(hour), func(m *memberState) { m.known = 90 * day }), old, old, old, old}, keep,
		},
		"the trusted date lags": {
			members{with(marked(lost(50*day), 40*day), func(m *memberState) { m.markedFor = -day }), old}, keep,
		},
	} {
		if got := fateOf(c.members[0], c.members); got != c.want {
			t.Errorf("%s: got %d, want %d", name, got, c.want)
		}
	}
}

func TestMemberHistory(t *testing.T) {
	start := time.Now()
	at := func(minutes int) time.Time { return start.Add(time.Duration(minutes) * time.Minute) }
	var h memberHistory
	for _, c := range []struct {
		what       string
		now, since int // minutes
		presence   peers.Presence
		marked     bool
		want       memberState // durations in minutes
	}{
		{"never linked", 0, 0, peers.Absent, false, memberState{}},
		{"gossip proves nothing", 5, 4, peers.Discovered, false, memberState{since: 5, markSeen: 5}},
		{"linked", 7, 6, peers.Up, true, memberState{alive: true, since: 1, marked: true}},
		{"lost early", 9, 8, peers.Silent, true, memberState{since: 1, lost: true, marked: true, markSeen: 2}},
		{"linked for long", 30, 10, peers.Up, false, memberState{alive: true, since: 20}},
		{"lost", 32, 31, peers.Silent, false, memberState{since: 1, lost: true, settled: true, markSeen: 2}},
		{"forgotten by the mesh", 40, 0, peers.Absent, false, memberState{since: 9, lost: true, settled: true, markSeen: 10}},
		{"linked between two checks", 50, 49, peers.Silent, false, memberState{since: 1, markSeen: 20}},
		{"linked, but not in sync", 70, 55, peers.Syncing, false, memberState{alive: true, since: 15, markSeen: 40}},
		{"lost before a sync", 71, 70, peers.Silent, false, memberState{since: 1, markSeen: 41}},
	} {
		h.observe(peers.Contact{Presence: c.presence, Since: at(c.since)}, c.marked, at(c.now))
		c.want.since, c.want.markSeen = c.want.since*time.Minute, c.want.markSeen*time.Minute
		c.want.known, c.want.wasLinked = at(c.now).Sub(start), c.now > 5
		if got := h.state(at(c.now)); got != c.want {
			t.Errorf("%s: got %+v, want %+v", c.what, got, c.want)
		}
	}
}
