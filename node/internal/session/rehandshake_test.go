package session

import (
	"testing"
	"time"

	"gatemesh/cluster"
)

// A gateway whose handshakes nobody answers stops drawing devices away before their owners stop re-handshaking.
func TestTriesEndBeforeRehandshakes(t *testing.T) {
	var i isolation
	var last time.Duration
	begin := time.Now()
	for age := time.Duration(0); age < 3*rehandshakeEnd; age += time.Second {
		now := begin.Add(age)
		if i.observe(observation{sides: sides{anyUnreachable: true}, moreUnreachable: age == 0, initiated: true, asked: true, network: now}, now); i.mayClaim() {
			last = age
		}
	}
	if last < firstRetry || last > rehandshakeEnd/2 {
		t.Errorf("last try after %v, want between %v and %v", last, firstRetry, rehandshakeEnd/2)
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
		begin, initiated := time.Now(), map[cluster.Key]bool{}
		p := partition{sides: c.sides, changed: begin}
		idle := func(yield func(cluster.Key, time.Duration) bool) {
			for i := range c.devices {
				if !yield(cluster.Key{byte(i), byte(i >> 8)}, time.Minute) {
					return
				}
			}
		}
		var r rehandshakes
		var last time.Duration
		for age := time.Duration(0); age < 2*c.end; age += rehandshakeInterval {
			for _, k := range r.due(p, idle, begin.Add(age)) {
				initiated[k], last = true, age
			}
		}
		if len(initiated) != c.devices || last > c.end {
			t.Errorf("%s: %d devices got re-handshakes until %v, want %d within %v", c.name, len(initiated), last, c.devices, c.end)
		}
	}
}
