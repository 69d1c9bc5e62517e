package session

import (
	"math/rand/v2"
	"net/netip"
	"testing"
	"time"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/vpn"
)

func FuzzDecodeSteeredInitiation(f *testing.F) {
	for _, size := range []int{0, 148, vpn.OpenedInitiationSize, vpn.OpenedInitiationSize + 1} {
		m := append([]byte{1}, make([]byte, size)...)[:size]
		b, err := cbor.Marshal(steeredInitiation{From: netip.MustParseAddrPort("192.0.2.1:9"), Initiation: m, Backlog: true})
		if err != nil {
			f.Fatal(err)
		}
		f.Add(b)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		i, err := mesh.Decode[steeredInitiation](b)
		if err == nil && (len(i.Initiation) != vpn.OpenedInitiationSize || !i.From.IsValid() || i.Load < 0) {
			t.Fatalf("%d bytes from %v, load %d", len(i.Initiation), i.From, i.Load)
		}
	})
}

func TestSteering(t *testing.T) {
	self, b, c := gateway.ID{1}, gateway.ID{2}, gateway.ID{3}
	device := cluster.Key{9}
	t0 := time.Unix(5000, 0)
	everyone := func(gateway.ID) bool { return true }
	nobody := func(gateway.ID) bool { return false }
	to := func(target gateway.ID) func(int, *rand.Rand) (gateway.ID, bool) {
		return func(int, *rand.Rand) (gateway.ID, bool) { return target, target == self }
	}
	never := func(int, *rand.Rand) (gateway.ID, bool) {
		t.Helper()
		t.Error("placement was asked though something older decides")
		return self, true
	}
	owner := func(n gateway.ID, epoch uint64) placement.Session {
		return placement.Session{Device: device, Owner: n, Epoch: epoch}
	}

	t.Run("sticks", func(t *testing.T) {
		s := newSteering(self, 1)
		first := handshakeRequest{device: device, now: t0, accepts: everyone}
		if v := s.decide(first, to(b)); !v.remote || v.gateway != b {
			t.Fatalf("first initiation: %+v", v)
		}
		// The same datagram once more is no retry.
		twice := handshakeRequest{device: device, now: t0.Add(10 * time.Millisecond), accepts: everyone}
		if v := s.decide(twice, never); !v.remote || v.gateway != b {
			t.Fatalf("a duplicate went elsewhere: %+v", v)
		}
	})
	t.Run("served here when the target is silent", func(t *testing.T) {
		s := newSteering(self, 1)
		s.decide(handshakeRequest{device: device, now: t0, accepts: everyone}, to(b))
		v := s.decide(handshakeRequest{device: device, now: t0.Add(5 * time.Second), accepts: everyone}, never)
		if v.remote {
			t.Fatalf("the retry was sent to %v though it had not answered", v.gateway)
		}
		if len(s.pendingHandshakes) != 1 {
			t.Fatalf("answering %v, want the device", s.pendingHandshakes)
		}
		v = s.decide(handshakeRequest{device: device, now: t0.Add(10 * time.Second), accepts: everyone}, never)
		if v.remote {
			t.Fatal("the second retry was sent away again")
		}
	})
	t.Run("same target after it confirmed", func(t *testing.T) {
		s := newSteering(self, 1)
		s.decide(handshakeRequest{device: device, now: t0, accepts: everyone}, to(b))
		k := handshakeRequest{device: device, now: t0.Add(60 * time.Second), accepts: everyone, owned: true, owner: owner(b, 5)}
		if v := s.decide(k, never); v.gateway != b {
			t.Fatalf("went to %v", v.gateway)
		}
	})
	t.Run("an older confirmation is none", func(t *testing.T) {
		s := newSteering(self, 1)
		s.decide(handshakeRequest{device: device, now: t0, accepts: everyone, owned: true, owner: owner(b, 5)}, never)
		k := handshakeRequest{device: device, now: t0.Add(5 * time.Second), accepts: everyone, owned: true, owner: owner(b, 5)}
		if v := s.decide(k, never); v.remote {
			t.Fatal("sent again to a target that has not confirmed since")
		}
	})
	t.Run("to the owner", func(t *testing.T) {
		s := newSteering(self, 1)
		k := handshakeRequest{device: device, now: t0, accepts: everyone, owned: true, owner: owner(c, 1)}
		if v := s.decide(k, never); v.gateway != c || !v.remote {
			t.Fatalf("%+v, want c", v)
		}
		// Its decided target died, another has it since.
		s.decide(handshakeRequest{device: cluster.Key{7}, now: t0, accepts: everyone}, to(b))
		alive := func(n gateway.ID) bool { return n == c }
		k = handshakeRequest{device: cluster.Key{7}, now: t0.Add(time.Minute), accepts: alive, owned: true, owner: owner(c, 1)}
		if v := s.decide(k, never); v.gateway != c {
			t.Fatalf("%+v, want its living owner", v)
		}
		k = handshakeRequest{device: cluster.Key{8}, now: t0, accepts: nobody, owned: true, owner: owner(c, 1)}
		if v := s.decide(k, to(self)); v.remote {
			t.Fatal("sent to a dead owner")
		}
	})
	t.Run("an owner since beats the decision to answer here", func(t *testing.T) {
		s := newSteering(self, 1)
		s.decide(handshakeRequest{device: device, now: t0, accepts: everyone}, to(self))
		k := handshakeRequest{device: device, now: t0.Add(30 * time.Second), accepts: everyone, owned: true, owner: owner(b, 9)}
		if v := s.decide(k, never); v.gateway != b || !v.remote {
			t.Fatalf("%+v, want b, which took it over", v)
		}
	})
	t.Run("transferred", func(t *testing.T) {
		s := newSteering(self, 1)
		k := handshakeRequest{device: device, now: t0, accepts: everyone, owned: true, owner: owner(self, 1), successor: b}
		if v := s.decide(k, never); v.gateway != b || !v.remote {
			t.Fatalf("%+v, want its successor, whose claim has not come yet", v)
		}
		k.accepts = nobody
		if v := s.decide(k, never); v.remote {
			t.Fatal("sent to a dead successor")
		}
	})
	t.Run("drained", func(t *testing.T) {
		s := newSteering(self, 1)
		s.decide(handshakeRequest{device: device, now: t0, accepts: everyone}, to(self))
		s.forget(device)
		if v := s.decide(handshakeRequest{device: device, now: t0.Add(time.Minute), accepts: everyone}, to(c)); v.gateway != c {
			t.Fatalf("%+v, want placement to decide", v)
		}
	})
	t.Run("ours stays", func(t *testing.T) {
		s := newSteering(self, 1)
		k := handshakeRequest{device: device, now: t0, accepts: everyone, owned: true, owner: owner(self, 1)}
		if v := s.decide(k, never); v.remote {
			t.Fatal("our own device was sent away")
		}
	})
	t.Run("served by a standby", func(t *testing.T) {
		for _, standby := range []gateway.ID{self, c} {
			s := newSteering(self, 1)
			k := handshakeRequest{device: device, now: t0, accepts: everyone, owned: true, owner: owner(standby, 1), moveToActive: true}
			if v := s.decide(k, to(b)); !v.remote || v.gateway != b {
				t.Errorf("%+v, want placement to find an active gateway", v)
			}
			k.now = t0.Add(5 * time.Second)
			if v := s.decide(k, never); v.remote {
				t.Errorf("%+v, want to answer it here: the active one is silent", v)
			}
		}
	})
	t.Run("forgets", func(t *testing.T) {
		s := newSteering(self, 1)
		s.decide(handshakeRequest{device: device, now: t0, accepts: everyone}, to(b))
		s.acceptSteered(cluster.Key{8}, c, t0)
		asked := false
		s.decide(handshakeRequest{device: device, now: t0.Add(decisionTTL + 2*time.Second), accepts: everyone},
			func(answering int, _ *rand.Rand) (gateway.ID, bool) {
				asked = true
				if answering != 0 {
					t.Error("a device is being answered for ever")
				}
				return self, true
			})
		if !asked {
			t.Fatal("a decision sticks for ever")
		}
	})
}

// What others sent is counted when it is confirmed, once, and told to them.
func TestCounts(t *testing.T) {
	self, b := gateway.ID{1}, gateway.ID{2}
	t0 := time.Unix(5000, 0)
	s := newSteering(self, 1)
	s.acceptSteered(cluster.Key{1}, b, t0)
	s.acceptSteered(cluster.Key{2}, b, t0)
	s.answerHere(cluster.Key{3}, 0, netip.AddrPort{}, t0)
	for range 2 {
		s.confirmed(cluster.Key{1})
		s.confirmed(cluster.Key{3})
	}
	if s.confirmedFrom(b) != 1 || s.confirmedFrom(self) != 0 {
		t.Fatalf("counted %v, want one from b", s.steeredConfirmed)
	}
	if len(s.pendingHandshakes) != 1 {
		t.Fatalf("answering %v, want the second steered device", s.pendingHandshakes)
	}
}
