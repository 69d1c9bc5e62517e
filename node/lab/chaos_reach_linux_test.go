//go:build lab

package lab_test

import (
	"maps"
	"slices"
	"time"

	"gatemesh/node/lab/labtest"
)

// The rule: while a gateway with current rules that a device can reach has a path to a network that the device may use, the
// device reaches that network. In this lab every path ends at an exit that devices can reach, too. So the server must answer
// while one exit works. A violation is the time for which a device's pings get no answer during one fault, although no
// exception applies.

const (
	shortestSilence = time.Second      // a shorter silence is the loss of single packets
	failoverTime    = 3 * time.Second  // see exceptions
	stepBackTime    = 10 * time.Second // see exceptions; includes the short pauses with which a stutter begins
	// clientRecovery is the time after which a stock client has given up its session and made a new one. A longer violation
	// fails the test. A shorter violation is a missed target, because a busy machine can cause it.
	clientRecovery = 20 * time.Second
	wholeFault     = time.Hour
)

// exceptions holds the exceptions of docs/limits.md that can arise in this lab, which has one network, busy devices
// and short faults. No time is longer than on that page. Each exception ends with its time, or failoverTime after its fault.
var exceptions = []struct {
	lasts  time.Duration
	begins func(*faultRecord, *officeClient) []time.Time
}{
	// A fault begins or ends.
	{failoverTime, func(r *faultRecord, _ *officeClient) []time.Time { return r.changes }},
	// In a split, the device's router admits no gateway of the side with the exits.
	{wholeFault, func(r *faultRecord, c *officeClient) []time.Time {
		return r.fromStartIf(r.splits() && c.filtered && !r.namesExit(c))
	}},
	// The device's gateway gets a new address, which the device's router does not admit.
	{wholeFault, func(r *faultRecord, c *officeClient) []time.Time {
		return r.fromStartIf(r.name == "address" && c.filtered && slices.Contains(r.atVictim, c))
	}},
	// A gateway fails during a split.
	{time.Minute, func(r *faultRecord, _ *officeClient) []time.Time { return r.deathsInSplit() }},
	// A gateway stutters, and has not stepped back yet.
	{stepBackTime, func(r *faultRecord, _ *officeClient) []time.Time { return r.fromStartIf(r.name == stutter) }},
	// A gateway's cables lose a part of all packets. One server on these cables would lose them, too.
	{wholeFault, func(r *faultRecord, _ *officeClient) []time.Time { return r.fromStartIf(r.name == "loss") }},
}

// faultRecord is what the rule needs to know of one fault.
type faultRecord struct {
	labtest.Period // from the injection until the repair

	name        string
	exits       []string        // their public endpoints before the fault
	atVictim    []*officeClient // the clients that sent to the victim before the fault
	guestRule   string          // before the fault
	firstEffect int             // index in chaos.effects
	effects     []effect
	changes     []time.Time
}

// beginRecord is called before a fault begins.
func (o *office) beginRecord(f faultKind, victim *labtest.Gateway) *faultRecord {
	r := &faultRecord{
		name:        f.name,
		guestRule:   o.guestRule,
		firstEffect: len(o.effects),
	}
	for _, g := range o.inOffice() {
		r.exits = append(r.exits, g.Public().String())
	}
	for _, c := range o.remote {
		if c.Endpoint() == victim.Public() {
			r.atVictim = append(r.atVictim, c)
		}
	}
	r.From = time.Now()
	o.changes = []time.Time{r.From}
	return r
}

// endRecord is called when the fault has been repaired.
func (o *office) endRecord(r *faultRecord) {
	o.noteChange()
	r.Until = time.Now()
	r.effects = o.effects[r.firstEffect:]
	r.changes = o.changes
}

func (r *faultRecord) fromStartIf(applies bool) []time.Time {
	if !applies {
		return nil
	}
	return []time.Time{r.From}
}

// splits reports whether the fault leaves two groups of gateways without any path between them.
func (r *faultRecord) splits() bool {
	return slices.Contains([]string{"split", sitesApart, sitesApartOneWay}, r.name)
}

func (r *faultRecord) namesExit(c *officeClient) bool {
	return slices.ContainsFunc(c.Config.Peers, func(p labtest.Peer) bool { return slices.Contains(r.exits, p.Endpoint) })
}

func (r *faultRecord) deathsInSplit() (times []time.Time) {
	for _, e := range r.effects {
		if r.splits() && e.endsProcess() {
			times = append(times, e.from)
		}
	}
	return times
}

// withoutExit returns the period in which no exit runs, so that the rule demands nothing. No other effect hits all exits at
// once and keeps them from the devices or the server.
func (r *faultRecord) withoutExit() []labtest.Period {
	ended := map[string]bool{}
	for _, e := range r.effects {
		if e.exit && e.endsProcess() {
			ended[e.gateway] = true
		}
		if len(ended) == officeExits {
			return []labtest.Period{{From: e.from, Until: r.Until}}
		}
	}
	return nil
}

// excused returns the periods in which a client need not reach the server.
func (r *faultRecord) excused(c *officeClient) []labtest.Period {
	periods := r.withoutExit()
	for _, e := range exceptions {
		for _, from := range e.begins(r, c) {
			lasts := min(e.lasts, r.Until.Sub(from)+failoverTime)
			periods = append(periods, labtest.Period{From: from, Until: from.Add(lasts)})
		}
	}
	return periods
}

// uncovered returns how much of a period lies outside all other periods, which may overlap.
func uncovered(p labtest.Period, others []labtest.Period) (sum time.Duration) {
	byStart := func(a, b labtest.Period) int { return a.From.Compare(b.From) }
	for _, other := range slices.SortedFunc(slices.Values(others), byStart) {
		if other.From.After(p.Until) {
			break
		}
		sum += max(0, other.From.Sub(p.From))
		if other.Until.After(p.From) {
			p.From = other.Until
		}
	}
	return sum + max(0, p.Until.Sub(p.From))
}

// judge applies the rule to the time since a fault began.
func (o *office) judge(r *faultRecord) {
	judged := labtest.Period{From: r.From, Until: time.Now()}
	clients := slices.Concat(o.direct, o.remote, []*officeClient{o.visitor})
	if r.guestRule != "" && r.guestRule == o.guestRule {
		clients = append(clients, o.guests...)
	}
	stalls := o.stalls(judged)
	var failed []string
	for _, c := range clients {
		excused := slices.Concat(r.excused(c), stalls)
		silences := c.ping.Log().Silences(judged, shortestSilence)
		var violation time.Duration
		for _, s := range silences {
			s.From = s.From.Add(2 * pingEvery) // the first ping without an answer was sent then
			violation += uncovered(s, excused)
		}
		if violation > 0 {
			o.t.Logf("%s   violation of %v: %s was silent %v", clock(), labtest.Round(violation), c.name, silences)
		}
		if violation > clientRecovery {
			failed = append(failed, c.name)
		}
		o.violations[r.name] = max(o.violations[r.name], labtest.Round(violation))
	}
	if len(failed) > 0 {
		o.lab.Must(false, "%s: no client loses the server for %v while an exit works: %q", r.name, clientRecovery, failed)
	}
}

// stalls returns the silences of the plain server's device. They show that the machine has stalled, and excuse all clients.
func (o *office) stalls(within labtest.Period) []labtest.Period {
	if o.control == nil {
		return nil
	}
	silences := o.control.Log().Silences(within, shortestSilence)
	for _, s := range silences {
		o.t.Logf("%s   the plain server's device was silent %v", clock(), s)
		if s.Until.Sub(s.From) > clientRecovery {
			o.t.Errorf("the plain server's device was silent %v, so the rule cannot be checked", s)
		}
	}
	return silences
}

// checkViolations states the rule for the whole run.
func (o *office) checkViolations() {
	found := maps.Clone(o.violations)
	maps.DeleteFunc(found, func(_ string, d time.Duration) bool { return d == 0 })
	o.lab.Measure(len(found) == 0, "every client reaches the server while an exit works, but for the exceptions: %v", found)
}
