package membership

import (
	"testing"
	"time"

	"gatemesh/node/internal/peers"
)

func TestFateOfEphemeralGateway(t *testing.T) {
	const minute, hour = time.Minute, time.Hour
	type members = []memberState
	fateNames := map[fate]string{keep: "keep", mark: "mark", unmark: "unmark", remove: "remove"}
	alive := func(since time.Duration) memberState {
		return memberState{ephemeral: true, alive: true, since: since, markSeen: since}
	}
	lost := func(since time.Duration) memberState {
		return memberState{ephemeral: true, since: since, lost: true, settled: true, wasLinked: true, markSeen: 90 * day}
	}
	marked := func(m memberState, since time.Duration) memberState {
		m.marked = true
		m.markSeen = since
		m.markedFor = since
		return m
	}
	with := func(m memberState, change func(*memberState)) memberState { change(&m); return m }
	old := alive(90 * day)
	silent := lost(hour)
	dead := marked(lost(2*day), day)
	neverLinked := memberState{ephemeral: true, since: hour, markSeen: 90 * day}
	for name, c := range map[string]struct {
		members members // fateOf is asked about the first; the last is this gateway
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

		"earlier deaths do not vote":              {members{silent, dead, dead, old, old}, remove},
		"a member marked since the failure votes": {members{silent, marked(silent, 50*minute), old, old}, mark},
		"earlier deaths vote after a brief link": {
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
		t.Run(name, func(t *testing.T) {
			if got := fateOf(c.members[0], c.members); got != c.want {
				t.Errorf("fateOf = %s, want %s", fateNames[got], fateNames[c.want])
			}
		})
	}
}

// One history observes a member through all steps, in order.
func TestMemberHistory(t *testing.T) {
	const minute = time.Minute
	start := time.Now()
	var h memberHistory
	for _, step := range []struct {
		name     string
		now      time.Duration // after start
		presence peers.Presence
		changed  time.Duration // when the presence changed, after start
		marked   bool
		want     memberState // without known and wasLinked
	}{
		{name: "never linked", presence: peers.Absent},
		{
			name: "gossip proves nothing", now: 5 * minute, presence: peers.Discovered, changed: 4 * minute,
			want: memberState{since: 5 * minute, markSeen: 5 * minute},
		},
		{
			name: "linked", now: 7 * minute, presence: peers.Up, changed: 6 * minute, marked: true,
			want: memberState{alive: true, since: minute, marked: true},
		},
		{
			name: "lost early", now: 9 * minute, presence: peers.Silent, changed: 8 * minute, marked: true,
			want: memberState{since: minute, lost: true, marked: true, markSeen: 2 * minute},
		},
		{
			name: "linked for long", now: 30 * minute, presence: peers.Up, changed: 10 * minute,
			want: memberState{alive: true, since: 20 * minute},
		},
		{
			name: "lost", now: 32 * minute, presence: peers.Silent, changed: 31 * minute,
			want: memberState{since: minute, lost: true, settled: true, markSeen: 2 * minute},
		},
		{
			name: "forgotten by the mesh", now: 40 * minute, presence: peers.Absent,
			want: memberState{since: 9 * minute, lost: true, settled: true, markSeen: 10 * minute},
		},
		{
			name: "linked between two checks", now: 50 * minute, presence: peers.Silent, changed: 49 * minute,
			want: memberState{since: minute, markSeen: 20 * minute},
		},
		{
			name: "linked, but not in sync", now: 70 * minute, presence: peers.Syncing, changed: 55 * minute,
			want: memberState{alive: true, since: 15 * minute, markSeen: 40 * minute},
		},
		{
			name: "lost before a sync", now: 71 * minute, presence: peers.Silent, changed: 70 * minute,
			want: memberState{since: minute, markSeen: 41 * minute},
		},
	} {
		now := start.Add(step.now)
		h.observe(peers.Contact{Presence: step.presence, Since: start.Add(step.changed)}, step.marked, now)
		want := step.want
		want.known = step.now
		want.wasLinked = step.now > 5*minute // from the step "linked" on
		if got := h.state(now); got != want {
			t.Errorf("%s: state = %+v, want %+v", step.name, got, want)
		}
	}
}
