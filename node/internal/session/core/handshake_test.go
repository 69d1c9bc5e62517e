package core

import (
	"testing"
	"time"
)

// Hours after the failure an owner still answers a trial with a busy device, and leaves an idle device alone.
func TestLatePeerTestIsTakenBack(t *testing.T) {
	p := partition{sides: sides{anyUnreachable: true}, changed: term.Add(0), failed: term.Add(0)}
	busy, idle := new(device), new(device)
	var r rehandshakes
	calls := map[*device]int{}
	for age := time.Duration(0); age < 5*time.Minute; age += rehandshakeInterval {
		silences := func(yield func(*device, time.Duration) bool) {
			_ = yield(busy, age) && yield(idle, time.Minute+age)
		}
		for _, k := range r.due(&p, silences, term.Add(2*rehandshakeEnd+age)) {
			calls[k]++
		}
		if age == peerTestStay && calls[busy] == 0 {
			t.Error("the busy device got no re-handshake in time")
		}
	}
	if calls[busy] > quickRehandshakes || calls[idle] > 0 {
		t.Errorf("%d re-handshakes of the busy device, %d of the idle device", calls[busy], calls[idle])
	}
}

// Every idle device gets a re-handshake, however many there are, and not for ever.
func TestRehandshakesReachAllAndEnd(t *testing.T) {
	for _, c := range []struct {
		name    string
		sides   sides
		devices int
		end     time.Duration
	}{
		{"the lost gateway is back", sides{}, 10_000, 15 * time.Second},
		{"it stays lost", sides{anyUnreachable: true}, 1, time.Hour},
	} {
		begin, initiated := time.Now(), map[*device]bool{}
		p := partition{sides: c.sides, changed: begin}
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
			for _, k := range r.due(&p, idle, begin.Add(age)) {
				initiated[k], last = true, age
			}
		}
		if len(initiated) != c.devices || last > c.end {
			t.Errorf("%s: %d devices got re-handshakes until %v, want %d within %v", c.name, len(initiated), last, c.devices, c.end)
		}
	}
}

var term = time.Unix(1e9, 0)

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
