package core

import (
	"testing"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/internal/peers"
)

// A gateway whose test handshakes are all undone by re-handshakes tries again at least every 16 minutes, also if devices wake it in between.
func TestBackOffEnds(t *testing.T) {
	for _, presence := range []time.Duration{0, 5 * time.Minute} {
		var i isolation
		var last time.Duration
		for age := time.Duration(0); age < 3*time.Hour; age += time.Second {
			now := term.Add(age)
			s := observation{sides: sides{anyUnreachable: true, outnumbered: true, outranked: true}, moreUnreachable: age == 0, network: now}
			s.device = presence > 0 && age%presence == 0
			if i.state == testingPeers {
				s.peerTest, last = peerTestTakenBack, age
			}
			if i.observe(s, now); age-last > 17*time.Minute {
				t.Fatalf("a device every %v: no trial from %v to %v", presence, last, age)
			}
		}
	}
}

// A gateway that a quiet device has woken once does not mute itself again, however the peer tests fail. One datagram, which anybody can send, is no
// reason to claim devices, or to repeat the trial sooner.
func TestQuietDeviceEndsIsolationAfterPeerTest(t *testing.T) {
	const woken = 10 * time.Second
	for _, result := range []peerTestResult{peerTestUnanswered, peerTestTakenBack} {
		var i isolation
		trials := 0
		for age := time.Duration(0); age < 30*time.Minute; age += 100 * time.Millisecond {
			now, alone := term.Add(age), sides{anyUnreachable: true, outnumbered: true, outranked: true}
			s := observation{sides: alone, moreUnreachable: age == 0, device: age == woken, network: now}
			if i.state == testingPeers {
				s.peerTest, trials = result, trials+1
			}
			if i.observe(s, now); age >= time.Second && (i.muted != (age < woken) || i.mayClaim() || trials > 5) {
				t.Errorf("result %d, after %v and %d trials: muted is %v, state is %d", result, age, trials, i.muted, i.state)
				break
			}
		}
	}
}

// A gateway whose handshakes nobody answers stops drawing devices away before their owners stop re-handshaking.
func TestTriesEndBeforeRehandshakes(t *testing.T) {
	var i isolation
	var last time.Duration
	begin := time.Now()
	for age := time.Duration(0); age < 3*rehandshakeEnd; age += time.Second {
		now := begin.Add(age)
		if i.observe(observation{sides: sides{anyUnreachable: true}, moreUnreachable: age == 0, initiated: true, network: now}, now); i.mayClaim() {
			last = age
		}
	}
	if last < firstRetry || last > rehandshakeEnd/2 {
		t.Errorf("last try after %v, want between %v and %v", last, firstRetry, rehandshakeEnd/2)
	}
}

// One list says which gateways are unreachable, for the partition state and for the engine.
func TestUnreachable(t *testing.T) {
	var p partition
	var view peers.View
	now := time.Now()
	for _, step := range []struct {
		name   string
		member mesh.Member
		want   bool
	}{
		{"linked", mesh.Member{Status: mesh.Alive, Linked: true}, false},
		{"silent", mesh.Member{Status: mesh.Failed}, true},
		{"back, but it has not told yet what it did", mesh.Member{Status: mesh.Alive, Linked: true}, true},
		{"synced", mesh.Member{Status: mesh.Alive, Linked: true, Synced: true}, false},
		{"stopped", mesh.Member{Status: mesh.Failed, Exited: true, Stopped: true}, false},
		{"silent again", mesh.Member{Status: mesh.Failed}, true},
		{"its host refuses", mesh.Member{Status: mesh.Failed, Exited: true}, false},
		{"left", mesh.Member{Status: mesh.Left}, false},
	} {
		step.member.ID, step.member.Key = gateway.ID{2}, []byte{1}
		view = view.After(now, peers.Observed{Event: mesh.Event{Kind: mesh.Changed, Member: step.member}})
		if p.observe(membership{self: gateway.ID{1}, view: view}, false, false, now); p.anyUnreachable != step.want {
			t.Errorf("%s: unreachable: %v", step.name, p.anyUnreachable)
		}
	}
}
