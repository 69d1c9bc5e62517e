package session

import (
	"testing"
	"time"

	"gatemesh/cluster"
)

// A gateway whose test handshakes are all undone by re-handshakes tries again at least every 16 minutes, also if devices wake it in between.
func TestBackOffEnds(t *testing.T) {
	for _, presence := range []time.Duration{0, 5 * time.Minute} {
		var i isolation
		var last time.Duration
		for age := time.Duration(0); age < 3*time.Hour; age += time.Second {
			now := modelTime(age)
			s := observation{sides: sides{anyUnreachable: true, outnumbered: true, inMinority: true}, moreUnreachable: age == 0, asked: true, network: now}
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

// Hours after the failure an owner still answers a trial with a busy device, and leaves an idle device alone.
func TestLatePeerTestIsTakenBack(t *testing.T) {
	p := partition{sides: sides{anyUnreachable: true}, changed: modelTime(0), failed: modelTime(0)}
	busy, idle := cluster.Key{1}, cluster.Key{2}
	var r rehandshakes
	calls := map[cluster.Key]int{}
	for age := time.Duration(0); age < 5*time.Minute; age += rehandshakeInterval {
		silences := func(yield func(cluster.Key, time.Duration) bool) {
			_ = yield(busy, age) && yield(idle, time.Minute+age)
		}
		for _, k := range r.due(p, silences, modelTime(2*rehandshakeEnd+age)) {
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

// A deferring gateway that a quiet device has woken once does not mute itself again.
func TestQuietDeviceEndsIsolation(t *testing.T) {
	const woken = 10 * time.Second
	var i isolation
	for age := time.Duration(0); age < time.Minute; age += 100 * time.Millisecond {
		minority := sides{anyUnreachable: true, outnumbered: true, inMinority: true, mustYield: true, overtaken: true}
		i.observe(observation{sides: minority, moreUnreachable: age == 0, asked: true, device: age == woken}, modelTime(age))
		if want := age >= listenTime && age < woken; i.muted != want || i.mayClaim() {
			t.Fatalf("after %v: muted is %v, state is %d", age, i.muted, i.state)
		}
	}
}

// The same holds without replies from the other side, however the trials fail. One datagram, which anybody can send, is no
// reason to claim devices, or to repeat the trial sooner.
func TestQuietDeviceEndsIsolationAfterPeerTest(t *testing.T) {
	const woken = 10 * time.Second
	for _, result := range []peerTestResult{peerTestUnanswered, peerTestTakenBack} {
		var i isolation
		trials := 0
		for age := time.Duration(0); age < 30*time.Minute; age += 100 * time.Millisecond {
			now, alone := modelTime(age), sides{anyUnreachable: true, outnumbered: true, inMinority: true}
			s := observation{sides: alone, moreUnreachable: age == 0, asked: true, device: age == woken, network: now}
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
