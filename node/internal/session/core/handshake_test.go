package core

import (
	"iter"
	"testing"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/internal/peers"
	"gatemesh/node/internal/session/core/split"
)

// due runs a whole round, if one is due, and returns its devices.
func (r *rehandshakes) due(p split.Policy, silences iter.Seq2[*device, time.Duration], now time.Time) []*device {
	if !r.continueRound(p, now) {
		return nil
	}
	r.examine(p, silences, now)
	return r.endRound(p, now)
}

// Hours after the failure a serving gateway still takes a busy device back from a peer test, and leaves an idle device
// alone.
func TestLatePeerTestIsTakenBack(t *testing.T) {
	p := split.Policy{Standing: split.Alone, Rehandshakes: true, Changed: startTime, Failed: startTime}
	busy, idle := new(device), new(device)
	var r rehandshakes
	sent := map[*device]int{} // re-handshakes
	for age := time.Duration(0); age < 5*time.Minute; age += rehandshakeInterval {
		silences := func(yield func(*device, time.Duration) bool) {
			_ = yield(busy, age) && yield(idle, time.Minute+age)
		}
		for _, k := range r.due(p, silences, startTime.Add(2*rehandshakeEnd+age)) {
			sent[k]++
		}
		if age == peerTestStay && sent[busy] == 0 {
			t.Error("the busy device got no re-handshake in time")
		}
	}
	if sent[busy] > quickRehandshakes {
		t.Errorf("the busy device got %d re-handshakes, want at most %d", sent[busy], quickRehandshakes)
	}
	if sent[idle] > 0 {
		t.Errorf("the idle device got %d re-handshakes, want none", sent[idle])
	}
}

// Every idle device gets a re-handshake, however many there are, and not for ever.
func TestRehandshakesReachAllAndEnd(t *testing.T) {
	for _, c := range []struct {
		name     string
		standing split.Standing
		devices  int
		end      time.Duration
	}{
		{name: "the unreachable gateway is back", devices: 10_000, end: 15 * time.Second},
		{name: "the gateway stays unreachable", standing: split.Alone, devices: 1, end: time.Hour},
	} {
		begin := time.Now()
		initiated := map[*device]bool{}
		p := split.Policy{Standing: c.standing, Rehandshakes: true, Changed: begin}
		devices := make([]device, c.devices)
		idle := func(yield func(*device, time.Duration) bool) {
			for i := range devices {
				if !yield(&devices[i], time.Minute) {
					return
				}
			}
		}
		var r rehandshakes
		var last time.Duration
		for age := time.Duration(0); age < 2*c.end; age += rehandshakeInterval {
			for _, k := range r.due(p, idle, begin.Add(age)) {
				initiated[k] = true
				last = age
			}
		}
		if len(initiated) != c.devices {
			t.Errorf("%s: %d devices got a re-handshake, want %d", c.name, len(initiated), c.devices)
		}
		if last > c.end {
			t.Errorf("%s: the last re-handshake came after %v, want at most %v", c.name, last, c.end)
		}
	}
}

// A gateway whose handshakes nobody answers stops drawing devices away before their serving gateways stop
// re-handshaking.
func TestTriesEndBeforeRehandshakes(t *testing.T) {
	silent := mesh.Member{ID: gateway.ID{2}, Key: []byte{1}, Status: mesh.Failed}
	members := split.Members{Self: gateway.ID{1}}
	members.View = members.View.After(startTime, peers.Observed{Event: mesh.Event{Kind: mesh.Changed, Member: silent}})
	watch := split.NewWatch(1, startTime)
	var last time.Duration
	for age := time.Duration(0); age < 3*rehandshakeEnd; age += time.Second {
		now := startTime.Add(age)
		if watch.Observe(members, split.Evidence{Initiated: true, Network: now}, now).Claims() {
			last = age
		}
	}
	if last < split.FirstRetry || last > rehandshakeEnd/2 {
		t.Errorf("last try after %v, want between %v and %v", last, split.FirstRetry, rehandshakeEnd/2)
	}
}

var startTime = time.Unix(1e9, 0)

// If both sides of a split want a device, the side that ranks higher must have the last word.
func TestHigherSideOutlastsTheOther(t *testing.T) {
	attemptsWithin := func(p persistence, limit time.Duration) (n int) {
		for at := p.backoff(0); at < limit; at += p.backoff(n) {
			n++
		}
		return n
	}
	higher := attemptsWithin(insists, slowRehandshake)
	for _, lower := range []persistence{contests, givesWay} {
		if got := attemptsWithin(lower, slowRehandshake); got >= higher {
			t.Errorf("persistence %d makes %d attempts in a minute, want fewer than the higher side's %d", lower, got, higher)
		}
	}
}
