package vpn

import (
	"net/netip"
	"testing"
	"testing/synctest"
	"time"
)

func TestCopiesOfResponseKeepApart(t *testing.T) {
	for name, c := range map[string]struct {
		injected bool
		to       netip.AddrPort
		after    time.Duration
	}{
		"symmetric NAT":     {true, router, repeatGap},
		"port kept":         {true, intruder.AddrPort, repeatWait},
		"it initiated here": {false, router, repeatWait},
	} {
		synctest.Test(t, func(t *testing.T) {
			v := newVictim(t)
			k := v.scriptedDevice.identity.public
			if c.injected {
				v.Inject(k, v.OpenInitiation(t, v.initiation()), Route{Addr: intruder.AddrPort})
			} else {
				v.enqueue(v.initiation(), intruder)
			}
			v.handleHandshake(v.takeHandshake())
			v.RepeatResponse(k, Route{Addr: c.to})
			var sent [3]uint64
			for i, d := range []time.Duration{c.after - 1, 1, time.Second} {
				time.Sleep(d)
				v.fireTimers(v.peer(k), v.now())
				sent[i] = v.Stats().ResponsesSent
			}
			if sent != [...]uint64{1, 2, 2} {
				t.Errorf("%s: %v responses just before %v, then, and later", name, sent, c.after)
			}
			v.RepeatResponse(k, Route{Addr: intruder.AddrPort})
			time.Sleep(repeatWait - 1)
			if v.fireTimers(v.peer(k), v.now()); v.Stats().ResponsesSent != 2 {
				t.Errorf("%s: a third copy to the first address did not wait", name)
			}
		})
	}
}

// Whichever copies a client takes, each gives it other keys. The gateway uses the first, and shakes hands if more follow.
func TestCopiesOfResponseHaveOwnKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, taken := range [][]int{{0}, {1}, {2}, {0, 1}, {2, 0}} {
			s := newSparePeer(t)
			s.to, s.secret, _ = s.id.newRemote(s.g.identities.current().public)
			copies := [][]byte{s.deliver(s.initiation(0), router)}
			p := s.g.peer(s.device.Key)
			for range 2 {
				s.g.RepeatResponse(s.device.Key, Route{Addr: rebooted})
				s.wait(repeatWait)
				s.g.fireTimers(p, s.g.now())
				copies = append(copies, s.received)
			}
			used := map[Key]bool{}
			for _, i := range taken {
				k, err := s.id.finish(*s.pending, &s.device.PresharedKey, copies[i])
				if err != nil || used[k.send] {
					t.Fatalf("%v: copy %d gives no new keys: %v", taken, i, err)
				}
				used[k.send] = true
				s.keys = newKeypair(nil, nil, &k, 0, true)
				s.deliver(s.transport(0), router)
				if kp := p.current.Load(); kp == nil || kp.local != le.Uint32(copies[taken[0]][4:]) {
					t.Fatalf("%v: after copy %d the gateway does not use the first keys", taken, i)
				}
				if q, ok := s.g.initiations.take(); ok {
					s.g.initiate(q)
				}
				if sent := int(s.g.Stats().InitiationsSent); sent != len(used)-1 {
					t.Fatalf("%v: %d initiations after copy %d", taken, sent, i)
				}
			}
			s.g.Drop(s.device.Key)
			for i, m := range copies {
				if s.g.indices.get(le.Uint32(m[4:])) != nil {
					t.Errorf("%v: the keys of copy %d outlive the session", taken, i)
				}
			}
		}
	})
}
