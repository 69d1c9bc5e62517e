package core

import (
	"testing"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/internal/peers"
)

// A gateway whose peer tests are all undone by re-handshakes tests again at least every 16 minutes, also if it hears
// devices in between.
func TestBackOffEnds(t *testing.T) {
	for _, presence := range []time.Duration{0, 5 * time.Minute} {
		var i isolation
		var last time.Duration
		for age := time.Duration(0); age < 3*time.Hour; age += time.Second {
			now := startTime.Add(age)
			s := observation{sides: sides{anyUnreachable: true, outnumbered: true, outranked: true}, moreUnreachable: age == 0, network: now}
			s.device = presence > 0 && age%presence == 0
			if i.state == testingPeers {
				s.peerTest = peerTestTakenBack
				last = age
			}
			i.observe(s, now)
			if age-last > 17*time.Minute {
				t.Fatalf("with a device heard every %v, there is no peer test from %v to %v", presence, last, age)
			}
		}
	}
}

// A gateway that has heard a quiet device once does not mute itself again, however the peer tests fail. One datagram,
// which anybody can send, is no reason to claim devices, or to repeat the peer test sooner.
func TestQuietDeviceEndsIsolationAfterPeerTest(t *testing.T) {
	const heardAt = 10 * time.Second
	const maxPeerTests = 5
	alone := sides{anyUnreachable: true, outnumbered: true, outranked: true}
	for name, result := range map[string]peerTestResult{"unanswered": peerTestUnanswered, "taken back": peerTestTakenBack} {
		t.Run(name, func(t *testing.T) {
			var i isolation
			peerTests := 0
			for age := time.Duration(0); age < 30*time.Minute; age += 100 * time.Millisecond {
				now := startTime.Add(age)
				s := observation{sides: alone, moreUnreachable: age == 0, device: age == heardAt, network: now}
				if i.state == testingPeers {
					s.peerTest = result
					peerTests++
				}
				i.observe(s, now)
				if age < time.Second { // the gateway has not decided yet
					continue
				}
				if want := age < heardAt; i.muted != want {
					t.Fatalf("after %v, muted = %v, want %v", age, i.muted, want)
				}
				if i.mayClaim() {
					t.Fatalf("after %v, the gateway may claim devices in state %d", age, i.state)
				}
				if peerTests > maxPeerTests {
					t.Fatalf("%d peer tests in %v, want at most %d", peerTests, age, maxPeerTests)
				}
			}
		})
	}
}

// A gateway whose handshakes nobody answers stops drawing devices away before their serving gateways stop
// re-handshaking.
func TestTriesEndBeforeRehandshakes(t *testing.T) {
	var i isolation
	var last time.Duration
	begin := time.Now()
	for age := time.Duration(0); age < 3*rehandshakeEnd; age += time.Second {
		now := begin.Add(age)
		i.observe(observation{sides: sides{anyUnreachable: true}, moreUnreachable: age == 0, initiated: true, network: now}, now)
		if i.mayClaim() {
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
		{"linked again, but not synced", mesh.Member{Status: mesh.Alive, Linked: true}, true},
		{"synced", mesh.Member{Status: mesh.Alive, Linked: true, Synced: true}, false},
		{"stopped", mesh.Member{Status: mesh.Failed, Exited: true, Stopped: true}, false},
		{"silent again", mesh.Member{Status: mesh.Failed}, true},
		{"its host refuses", mesh.Member{Status: mesh.Failed, Exited: true}, false},
		{"left", mesh.Member{Status: mesh.Left}, false},
	} {
		step.member.ID = gateway.ID{2}
		step.member.Key = []byte{1}
		view = view.After(now, peers.Observed{Event: mesh.Event{Kind: mesh.Changed, Member: step.member}})
		const deviceHeard, initiated = false, false
		p.observe(membership{self: gateway.ID{1}, view: view}, deviceHeard, initiated, now)
		if p.anyUnreachable != step.want {
			t.Errorf("%s: anyUnreachable = %v, want %v", step.name, p.anyUnreachable, step.want)
		}
	}
}
