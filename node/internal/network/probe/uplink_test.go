package probe

import (
	"strings"
	"testing"
	"time"

	"gatemesh/node/internal/peers"
)

// simulateUplinks plays the probes of gateways, one character for each: '.' is answered and 'x' is missed. At '-' a gateway is
// dead, and at 'd', 'f' and 'n' it is answered but drained, full, or without a probe. They probe out of step. The result has
// 'A' for each probe after which the gateway was away.
func simulateUplinks(scripts ...string) (away []string) {
	type gateway struct {
		history    History
		evacuation evacuationState
		event      byte // the current character of its script
	}
	all := make([]gateway, len(scripts))
	now := time.Unix(1e9, 0)
	away = make([]string, len(scripts))
	for i := range all {
		all[i].history.State = peers.ProbeUnknown
	}
	for step := range len(scripts[0]) {
		for i := range all {
			now = now.Add(uplinkInterval / time.Duration(len(all)))
			g := &all[i]
			g.event = scripts[i][step]
			g.history = g.history.after(uplinkRules, g.event != 'x', now)
			var others []witness
			for j, o := range all {
				if j != i && o.event != '-' && o.event != 'n' {
					w := witnessOf(peers.Gateway{Reported: now}, o.history.report(now))
					w.takes = !o.evacuation.away && o.event != 'd'
					w.full = o.event == 'f'
					others = append(others, w)
				}
			}
			g.evacuation = g.evacuation.next(g.history, others, now)
			if g.evacuation.away {
				away[i] += "A"
			} else {
				away[i] += " "
			}
		}
	}
	return away
}

func TestUplinkEvacuation(t *testing.T) {
	r := strings.Repeat
	const trust = int(recoverFor / uplinkInterval)
	for _, c := range []struct{ name, own, other, away string }{
		{"lost pings", "..x.xx.xx.x.", "............", ""},
		{"its own fault", "..xxxxx", ".......", "     AA"},
		{"from the start", "xxxxx", ".....", "   AA"},
		{"all at once", "..xxxxxxxx", "..xxxxxxxx", ""},
		{"the other notices a second later", "..xxxxxxxx", "....xxxxxx", ""},
		{"the host blinks", "..xxxx....", "...xx.....", ""},
		{"they recover one after the other", ".xxxx" + r("x", trust-1) + "...", ".xxxx" + r(".", trust+2), ""},
		{"only the other recovers", ".xxxx" + r("x", trust+3), ".xxxx" + r(".", trust+3), r(" ", trust+6) + "AA"},
		{"the other fails too", "..xxxxxxxxxx", "......xxxxxx", "     AAAA"},
		{"the other loses a ping", "..xxxxxxxx", "......x...", "     AAAAA"},
		{"the other dies", "..xxxxxxxx", ".......---", "     AAA"},
		{"the other is drained", "..xxxxxxxx", ".......ddd", "     AAA"},
		{"the other has no room", "..xxxxxx", "ffffffff", ""},
		{"the other fills up with its devices", "..xxxxxx", "......ff", "     AAA"},
		{"the other has no probe", "..xxxxxx", "nnnnnnnn", ""},
		{"it returns", ".xxxx" + r(".", trust+3), r(".", trust+8), "    A" + r("A", trust)},
		{
			"it flaps", ".xxxx" + r(".", trust+3) + "xxxx" + r(".", 2*trust+3), r(".", 3*trust+15),
			"    A" + r("A", trust) + "      A" + r("A", 2*trust),
		},
		{"it flaps fast", ".xxxx" + r("....xxx", 10), r(".", 75), "    " + r("A", 71)},
	} {
		got := simulateUplinks(c.own, c.other)
		if strings.TrimRight(got[0], " ") != c.away {
			t.Errorf("%s:\nprobes %q\naway   %q\nwant   %q", c.name, c.own, got[0], c.away)
		}
		if strings.Contains(got[1], "A") {
			t.Errorf("%s: the other gateway is away at %q, want never", c.name, got[1])
		}
	}
}

func TestUplinkHoldIsBoundedAndForgotten(t *testing.T) {
	now := time.Unix(1e9, 0)
	own := History{State: peers.ProbeFailing, misses: uplinkMisses, first: now.Add(-time.Second), last: now}
	others := []witness{{takes: true, state: peers.ProbeAnswered, first: now.Add(-time.Minute), last: now}}
	for ago, want := range map[time.Duration]time.Duration{time.Second: maxHold, holdMemory: recoverFor} {
		if got := (evacuationState{hold: maxHold, returned: now.Add(-ago)}).next(own, others, now); !got.away || got.hold != want {
			t.Errorf("%v after its return: %+v, want a hold of %v", ago, got, want)
		}
	}
}

func TestAgesOfAProbe(t *testing.T) {
	now := time.Unix(1e9, 0)
	h := History{State: peers.ProbeAnswered, answers: 7200, first: now.Add(-time.Hour), last: now.Add(-time.Second)}
	w := witnessOf(peers.Gateway{Reported: now}, h.report(now))
	if age := now.Sub(w.first); age != maxAge {
		t.Errorf("the first answer is reported as %v old, want the limit of %v", age, maxAge)
	}
	if age := now.Sub(w.last); age != time.Second {
		t.Errorf("the last answer is reported as %v old, want 1s", age)
	}
}
