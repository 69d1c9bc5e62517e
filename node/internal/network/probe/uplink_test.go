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
		is         byte
	}
	all, now := make([]gateway, len(scripts)), time.Unix(1e9, 0)
	away = make([]string, len(scripts))
	for i := range all {
		all[i].history.State = peers.ProbeUnknown
	}
	for step := range len(scripts[0]) {
		for i := range all {
			now = now.Add(uplinkInterval / time.Duration(len(all)))
			g := &all[i]
			g.is = scripts[i][step]
			g.history = g.history.after(uplinkRules, g.is != 'x', now)
			var others []witness
			for j, o := range all {
				if j != i && o.is != '-' && o.is != 'n' {
					w := witnessOf(peers.Gateway{Reported: now}, o.history.report(now))
					w.takes, w.full = !o.evacuation.away && o.is != 'd', o.is == 'f'
					others = append(others, w)
				}
			}
			if g.evacuation = g.evacuation.next(g.history, others, now); g.evacuation.away {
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
		if strings.TrimRight(got[0], " ") != c.away || strings.Contains(got[1], "A") {
			t.Errorf("%s:\nprobes %q\naway   %q\nwant   %q\nother  %q", c.name, c.own, got[0], c.away, got[1])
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
	if w := witnessOf(peers.Gateway{Reported: now}, h.report(now)); now.Sub(w.first) != maxAge || now.Sub(w.last) != time.Second {
		t.Errorf("%+v", w)
	}
}
