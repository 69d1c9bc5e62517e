package routers

import (
	"net/netip"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"gatemesh/cluster/placement"
	"gatemesh/internal/testenv/seeded"
)

// switchTime is how long a switch may take after a router has failed.
const switchTime = 7500 * time.Millisecond

// workingWorld returns a world in which the routers have worked for a while.
func workingWorld(t tester) *world {
	w := newWorld(t)
	w.run(15 * time.Second)
	w.wantActive("at first", w.primary)
	return w
}

func TestStandbyReplacesAFailedPrimary(t *testing.T) {
	for name, fail := range map[string]func(*world){
		"it loses its LAN":                          func(w *world) { w.primary.lostLAN = true },
		"it loses its power":                        func(w *world) { w.primary.at = nil },
		"its gateway dies, and it reaches no other": func(w *world) { w.gateways[0].dead = true },
		"the standby becomes the VRRP master":       func(w *world) { w.master = w.standby },
		"the same at one gateway, which sees the replies to both probes": func(w *world) {
			w.connect(w.standby, w.primary.at)
			w.master = w.standby
		},
	} {
		t.Run(name, func(t *testing.T) {
			w := workingWorld(t)
			fail(w)
			w.run(switchTime)
			w.wantActive("after the failure", w.standby)
			w.run(10 * time.Minute)
			w.wantSwitches("ten minutes later", 1)
		})
	}
}

// Gateways that claim a router in turn, without reaching it, must not restart the wait for that router.
func TestClaimedRouterIsAbsent(t *testing.T) {
	w := workingWorld(t)
	w.gateways[0].dead = true
	for range 2 {
		for _, g := range w.gateways[1:] {
			g.table.Claim([]placement.Session{{Device: w.primary.key, Handshake: w.now}}, w.stamp())
			w.run(2 * time.Second)
			g.table.Withdraw(w.primary.key)
		}
	}
	w.wantActive("after four claims", w.standby)
}

// After the restart, the primary's first gateway counts as serving it again, and sees its probes fail.
func TestRowOfAnEndedRunHidesNoFailure(t *testing.T) {
	w := workingWorld(t)
	w.connect(w.primary, w.gateways[2])
	w.run(time.Second)
	w.gateways[2].start()
	w.run(switchTime)
	w.wantActive("after the restart of the primary's second gateway", w.standby)
}

func TestRowOfAnEndedRunHidesNoNewPairing(t *testing.T) {
	w := workingWorld(t)
	w.connect(w.standby, w.gateways[2])
	w.run(time.Second)
	w.gateways[2].start()
	w.standby.at = w.gateways[1]
	w.branch.Standby.Pairing++
	w.primary.lostLAN = true
	w.run(2 * switchTime)
	w.wantActive("after the primary has lost its LAN", w.standby)

	row, _ := w.gateways[1].table.Own(w.standby.key)
	w.gateways[1].table.Put(row)
	w.run(reviewInterval)
	w.wantActive("after a rekey of the standby", w.standby)
	w.wantSwitches("after a rekey of the standby", 1)
}

// Only a reply through the probed router counts: a VRRP backup reaches the LAN, but the LAN does not answer through it.
func TestBackupOfVRRPStaysInactive(t *testing.T) {
	w := workingWorld(t)
	w.master = w.primary
	w.run(time.Minute)
	w.gateways[0].dead = true
	w.run(20 * time.Second)
	w.wantSwitches("while the master's gateway is dead", 0)
}

func TestDeadProbeTargetCausesNoSwitch(t *testing.T) {
	w := workingWorld(t)
	for outage := reviewInterval; outage <= 40*time.Second; outage += reviewInterval {
		w.targetIsDead = true
		w.run(outage)
		w.targetIsDead = false
		w.primary.lostLAN = true // until it repeats its ARP request
		w.run(time.Second)
		w.primary.lostLAN = false
		w.run(4 * time.Second)
	}
	w.wantSwitches("after outages of up to 40 s", 0)
}

// The standby is still better than a router that is gone.
func TestSwitchWithoutAProbeTarget(t *testing.T) {
	w := workingWorld(t)
	w.targetIsDead = true
	w.gateways[0].dead = true
	w.run(longAbsenceTime - time.Second)
	w.wantActive("while the primary may still reconnect", w.primary)
	w.run(3 * time.Second)
	w.wantActive("afterwards", w.standby)
}

func TestChangeOfGatewayCausesNoSwitch(t *testing.T) {
	const gap = 4 * time.Second // in which no gateway serves the router
	changes := map[string]func(*world, *testRouter){
		"failover": func(w *world, r *testRouter) {
			r.at.dead = true
			w.run(gap)
			w.connect(r, w.gateways[2])
		},
		"drain": func(w *world, r *testRouter) { w.connect(r, w.gateways[2]) },
		"outage": func(w *world, r *testRouter) { // the gateway runs, and sees its probes fail
			g := r.at
			g.side = 1
			r.at = nil
			w.run(gap)
			g.side = 0
			w.run(reviewInterval) // its rows arrive before the router's next reply
			r.at = g
		},
		"restart": func(w *world, r *testRouter) {
			r.at.start()
			w.run(gap)
			w.connect(r, r.at)
		},
	}
	for name, change := range changes {
		t.Run(name+" with an active primary", func(t *testing.T) {
			w := workingWorld(t)
			change(w, w.primary)
			w.run(30 * time.Second)
			w.wantSwitches("after the "+name, 0)
		})
		t.Run(name+" with an active standby", func(t *testing.T) {
			w := workingWorld(t)
			w.primary.lostLAN = true
			w.run(switchTime)
			w.primary.lostLAN = false // so the primary could replace the standby
			w.run(10 * time.Second)
			change(w, w.standby)
			w.run(30 * time.Second)
			w.wantActive("after the "+name, w.standby)
			w.wantSwitches("after the "+name, 1)
		})
	}
}

func TestPrimaryThatKeepsFailingCausesOneSwitch(t *testing.T) {
	w := workingWorld(t)
	for range 30 {
		w.primary.lostLAN = true
		w.run(10 * time.Second)
		w.primary.lostLAN = false
		w.run(20 * time.Second)
	}
	w.wantSwitches("after 30 failures", 1)
}

// Each return of the primary breaks the connections of masquerading routers, so each relapse doubles the wait.
func TestPrimaryReturnsAfterItsHoldDown(t *testing.T) {
	w := workingWorld(t)
	failAndReturn := func(wait time.Duration) {
		t.Helper()
		w.primary.lostLAN = true
		w.run(switchTime)
		w.primary.lostLAN = false
		w.run(wait - time.Second)
		w.wantActive("a second before "+wait.String(), w.standby)
		w.run(4 * time.Second)
		w.wantActive("after "+wait.String(), w.primary)
	}
	failAndReturn(holdDown)
	w.connect(w.primary, w.gateways[2]) // the count outlasts a change of gateway
	failAndReturn(2 * holdDown)
	failAndReturn(4 * holdDown)
	w.run(stableTime + time.Minute)
	failAndReturn(holdDown)
}

func TestPrimaryReturnsAtOnceIfTheStandbyFails(t *testing.T) {
	w := workingWorld(t)
	w.master = w.standby
	w.run(switchTime)
	w.master = w.primary
	w.run(switchTime)
	w.wantActive("after the primary has become the master again", w.primary)
}

func TestEachSideOfASplitUsesItsRouter(t *testing.T) {
	w := workingWorld(t)
	w.gateways[1].side = 1
	w.run(switchTime)
	w.wantActive("on the primary's side", w.primary, w.gateways[0], w.gateways[2])
	w.wantActive("on the standby's side", w.standby, w.gateways[1])
	w.gateways[1].side = 0
	w.run(reviewInterval)
	w.wantActive("right after the split", w.primary)
}

// The links return one by one, so a gateway may get the other router's row while that router is still absent.
func TestSplitThatHealsInStepsCausesNoSwitch(t *testing.T) {
	w := workingWorld(t)
	w.gateways[1].side = 1
	w.run(time.Minute)
	w.gateways[1].side = 0
	w.unlinked = true
	w.run(absenceTime - time.Second)
	w.unlinked = false
	w.run(switchTime)
	w.wantSwitches("after the split", 1)
	w.wantActive("after the split", w.primary)
}

// Both sides believe that they serve both routers. The primary returns to its first gateway, so the other side sees it fail.
func TestHealedSplitLeavesAWorkingPrimaryActive(t *testing.T) {
	w := workingWorld(t)
	first, other := w.gateways[0], w.gateways[1]
	w.connect(w.standby, first)
	w.run(time.Second)
	other.side = 1
	w.connect(w.standby, other)
	w.connect(w.primary, other)
	w.connect(w.primary, first)
	w.run(20 * time.Second)
	w.wantActive("on the primary's side", w.primary, first)
	w.wantActive("on the standby's side", w.standby, other)
	other.side = 0
	for range 2 * holdDown / reviewInterval {
		w.run(reviewInterval)
		w.wantActive("after the split", w.primary)
	}
}

// A stolen standby may answer every probe.
func TestStandbyGainsNothingWhileThePrimaryWorks(t *testing.T) {
	w := workingWorld(t)
	for range 10 * time.Minute / reviewInterval {
		w.gateways[1].OnReply(w.standby.key, tagStandby)
		w.gateways[1].OnReply(w.standby.key, tagPrimary)
		w.run(reviewInterval)
	}
	w.wantSwitches("after ten minutes", 0)
}

func TestDisabledRouters(t *testing.T) {
	for name, disable := range map[string]func(*world){
		"the primary, which cuts off the branch": func(w *world) { w.primary.disabled = true },
		"the standby":                            func(w *world) { w.standby.disabled = true },
	} {
		t.Run(name, func(t *testing.T) {
			w := workingWorld(t)
			w.primary.lostLAN = true
			w.run(switchTime)
			disable(w)
			w.run(reviewInterval)
			w.wantActive("at once", w.primary)
			w.run(time.Minute)
			w.wantActive("a minute later", w.primary)
		})
	}
}

// A device that was an active standby before must not be active merely because it is made a standby again.
func TestNewPairingStartsWithThePrimary(t *testing.T) {
	w := workingWorld(t)
	w.primary.lostLAN = true
	w.run(switchTime)
	w.primary.lostLAN = false
	w.branch.Standby.Pairing++
	w.run(reviewInterval)
	w.wantActive("in the new pairing", w.primary)
}

// The manual states what the probes cost in a month.
func TestProbeRates(t *testing.T) {
	w := workingWorld(t)
	w.primary.probes = 0
	w.standby.probes = 0
	w.run(100 * time.Second)
	if w.primary.probes != 100 {
		t.Errorf("%d probes through the primary in 100 s, want 100", w.primary.probes)
	}
	if w.standby.probes != 10 {
		t.Errorf("%d probes through the idle standby in 100 s, want 10", w.standby.probes)
	}
}

func TestProblems(t *testing.T) {
	for _, c := range []struct {
		name  string
		vrrp  bool
		fault func(*world)
		want  string // a part of the problem's text; "": no problem
	}{
		{name: "both masquerade", fault: func(*world) {}},
		{name: "a VRRP backup", vrrp: true, fault: func(*world) {}},
		{name: "the standby's gateway is dead", fault: func(w *world) { w.gateways[1].dead = true }, want: "has lost its standby"},
		{name: "the standby is disabled", fault: func(w *world) { w.standby.disabled = true }, want: "has lost its standby"},
		{name: "the standby has lost its LAN", fault: func(w *world) { w.standby.lostLAN = true }, want: "no longer answers through br1b"},
		{name: "the primary has lost its LAN", fault: func(w *world) { w.primary.lostLAN = true }, want: "depends on its standby"},
		{name: "the probe target is dead", fault: func(w *world) { w.targetIsDead = true }, want: "through neither router"},
		{name: "the branch is cut off on purpose", fault: func(w *world) { w.primary.disabled = true }},
	} {
		t.Run(c.name, func(t *testing.T) {
			w := newWorld(t)
			if c.vrrp {
				w.master = w.primary
			}
			w.run(2 * independenceTime)
			c.fault(w)
			w.run(time.Minute)
			var got string
			for _, p := range w.gateways[2].Check() {
				got += p.Text
			}
			if (got == "") != (c.want == "") || !strings.Contains(got, c.want) {
				t.Errorf("Check() = %q, want %q", got, c.want)
			}
		})
	}
}

// After any history, the gateways that reach each other agree on the active router. That router works if either router does.
func TestGatewaysAgreeAfterAnyHistory(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
		w := newWorld(t)
		router := func() *testRouter { return rapid.SampledFrom([]*testRouter{w.primary, w.standby}).Draw(t, "router") }
		anyGateway := func() *testGateway { return w.gateways[rapid.IntRange(0, 2).Draw(t, "gateway")] }
		t.Repeat(map[string]func(*rapid.T){
			"wait":       func(t *rapid.T) { w.run(time.Duration(rapid.IntRange(1, 24).Draw(t, "intervals")) * reviewInterval) },
			"kill":       func(*rapid.T) { anyGateway().dead = true },
			"start":      func(*rapid.T) { anyGateway().start() },
			"split":      func(t *rapid.T) { anyGateway().side = rapid.IntRange(0, 1).Draw(t, "side") },
			"LAN":        func(t *rapid.T) { router().lostLAN = rapid.Bool().Draw(t, "lost") },
			"power":      func(*rapid.T) { router().at = nil },
			"disable":    func(t *rapid.T) { w.standby.disabled = rapid.Bool().Draw(t, "disabled") },
			"target":     func(t *rapid.T) { w.targetIsDead = rapid.Bool().Draw(t, "dead") },
			"new master": func(*rapid.T) { w.master = router() },
			"connect": func(*rapid.T) {
				if g := anyGateway(); !g.dead {
					w.connect(router(), g)
				}
			},
		})
		w.run(2 * switchTime)
		for _, g := range w.gateways {
			for _, o := range w.gateways {
				if g.reaches(o) {
					w.wantActive("in the end", g.active(), o)
				}
			}
			if other := w.other(g.active()); !g.dead && !g.worksThrough(g.active()) && g.worksThrough(other) {
				t.Fatalf("gateway %d routes to %s, but only %s works", g.id[0]-1, w.name(g.active()), w.name(other))
			}
		}
	})
}

func (w *world) other(r *testRouter) *testRouter {
	if r == w.primary {
		return w.standby
	}
	return w.primary
}

// worksThrough reports whether the gateway's packets reach the probe target through a router, and return through it.
func (g *testGateway) worksThrough(r *testRouter) bool {
	w := g.world
	row, ok := g.table.Serving(r.key)
	isServed := ok && r.at != nil && row.Gateway == r.at.id && g.reaches(r.at)
	return isServed && !r.disabled && !r.lostLAN && !w.targetIsDead && (w.master == nil || w.master == r)
}

func TestLargerPoolKeepsTheProbesWorking(t *testing.T) {
	w := workingWorld(t)
	w.pool = w.pool.With(netip.MustParsePrefix("10.0.0.0/12"))
	w.run(time.Minute)
	w.primary.lostLAN = true
	w.run(switchTime)
	w.wantActive("after the failure", w.standby)
}

// flap switches a fault on and off, for two seconds each.
func (w *world) flap(fault *bool, d time.Duration) {
	for range d / (4 * time.Second) {
		*fault = true
		w.run(2 * time.Second)
		*fault = false
		w.run(2 * time.Second)
	}
}

func TestFlappingPrimaryIsReplacedOnce(t *testing.T) {
	w := workingWorld(t)
	w.flap(&w.primary.lostLAN, 40*time.Second)
	w.wantActive("after 40 s", w.standby)
	w.flap(&w.primary.lostLAN, 10*time.Minute)
	w.wantSwitches("after ten minutes", 1)
	if len(w.gateways[2].Check()) == 0 {
		t.Error("Check() reports nothing, want the primary's losses")
	}
	w.run(2 * holdDown)
	w.wantActive("after the repair", w.primary)
}

func TestFlappingProbeTargetCausesNoSwitch(t *testing.T) {
	w := workingWorld(t)
	for d := 4 * time.Second; d <= time.Minute; d += 4 * time.Second {
		w.flap(&w.targetIsDead, d)
		w.run(time.Minute + time.Second)
	}
	w.wantSwitches("after the target has flapped", 0)
}
