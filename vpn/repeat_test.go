package vpn

import (
	"net/netip"
	"testing"
	"testing/synctest"
	"time"
)

func TestCopyOfResponseWaitsIfTheFirstMayArrive(t *testing.T) {
	for name, c := range map[string]struct {
		injected bool
		to       netip.AddrPort
		waits    bool
	}{
		"symmetric NAT":     {true, router, false},
		"port kept":         {true, intruder.AddrPort, true},
		"it initiated here": {false, router, true},
	} {
		synctest.Test(t, func(t *testing.T) {
			v := newVictim(t)
			k := v.scriptedDevice.Identity.Public
			if c.injected {
				v.Inject(k, v.OpenInitiation(t, v.initiation()), Route{Addr: intruder.AddrPort})
			} else {
				v.enqueue(v.initiation(), intruder)
			}
			v.handleHandshake(v.takeHandshake())
			v.RepeatResponse(k, Route{Addr: c.to})
			sent, want := [4]uint64{}, [4]uint64{2, 2, 2, 2}
			if c.waits {
				want = [4]uint64{1, 1, 2, 2}
			}
			for i, d := range []time.Duration{0, repeatWait - 1, 1, time.Second} {
				time.Sleep(d)
				v.fireTimers(v.peer(k), v.now())
				sent[i] = v.Stats().ResponsesSent
			}
			if sent != want {
				t.Errorf("%s: %v responses at once, just before %v, then, and later; want %v", name, sent, repeatWait, want)
			}
			v.RepeatResponse(k, Route{Addr: intruder.AddrPort})
			time.Sleep(repeatWait - 1)
			if v.fireTimers(v.peer(k), v.now()); v.Stats().ResponsesSent != 2 {
				t.Errorf("%s: a third copy to the first address did not wait", name)
			}
		})
	}
}

func TestResponseIsRepeatedAtBackupPeer(t *testing.T) {
	otherPort := netip.AddrPortFrom(intruder.Addr(), intruder.Port()+1)
	for name, c := range map[string]struct {
		steered, staleMapping bool
		backupPeer            netip.AddrPort
		responses             uint64
	}{
		"symmetric NAT":     {true, false, otherPort, 2},
		"after a reboot":    {true, true, otherPort, 3},
		"port kept":         {true, false, intruder.AddrPort, 1},
		"another address":   {true, false, netip.AddrPortFrom(intruder.Addr().Next(), otherPort.Port()), 1},
		"it initiated here": {false, false, otherPort, 1},
	} {
		synctest.Test(t, func(t *testing.T) {
			v := newVictim(t)
			k := v.scriptedDevice.Identity.Public
			if c.steered {
				v.Inject(k, v.OpenInitiation(t, v.initiation()), Route{Addr: intruder.AddrPort})
			} else {
				v.enqueue(v.initiation(), intruder)
			}
			v.handleHandshake(v.takeHandshake())
			v.backupPeers.add(&backupPeer{device: k, next: backupPeerKey{from: c.backupPeer}}, v.now())
			v.repeatAtBackupPeer(k)
			if c.staleMapping {
				v.RepeatResponse(k, Route{Addr: netip.AddrPortFrom(intruder.Addr(), otherPort.Port()+1)})
			}
			for range maxCopies {
				v.fireTimers(v.peer(k), v.now())
				time.Sleep(repeatWait)
			}
			if sent := v.Stats().ResponsesSent; sent != c.responses {
				t.Errorf("%s: %d responses, want %d", name, sent, c.responses)
			}
		})
	}
}

// A device has confirmed its backup peer's handshake, but not the direct response that was sent earlier. That response is probably lost.
func TestOvertakenResponseIsRepeatedAtOnce(t *testing.T) {
	for later, want := range map[time.Duration]uint64{-time.Millisecond: 1, time.Millisecond: 2} {
		synctest.Test(t, func(t *testing.T) {
			v := newVictim(t)
			k, to := v.scriptedDevice.Identity.Public, Route{Addr: intruder.AddrPort}
			v.Inject(k, v.OpenInitiation(t, v.initiation()), to)
			v.handleHandshake(v.takeHandshake())
			v.backupPeers.add(&backupPeer{device: k, current: backupPeerKey{created: v.now() + later}}, v.now())
			time.Sleep(2 * time.Millisecond)
			for range 2 { // the second request must wait in any case
				v.RepeatResponse(k, to)
				v.fireTimers(v.peer(k), v.now())
			}
			if sent := v.Stats().ResponsesSent; sent != want {
				t.Errorf("the backup peer was answered %v later: %d responses, want %d", later, sent, want)
			}
		})
	}
}

// Whichever copies a client takes, each gives it other keys. The gateway uses the first, and shakes hands if more follow.
func TestCopiesOfResponseHaveOwnKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, taken := range [][]int{{0}, {1}, {2}, {0, 1}, {2, 0}} {
			s := newSparePeer(t)
			s.to, s.secret, _ = newRemote(s.id, s.engine.identities.current().Public)
			copies := [][]byte{s.deliver(s.initiation(0), router)}
			p := s.engine.peer(s.device.Key)
			for range 2 {
				s.engine.RepeatResponse(s.device.Key, Route{Addr: rebooted})
				s.wait(repeatWait)
				s.engine.fireTimers(p, s.engine.now())
				copies = append(copies, s.received)
			}
			used := map[Key]bool{}
			for _, i := range taken {
				k, err := s.id.Finish(s.pending.Outgoing, &s.device.PresharedKey, copies[i])
				if err != nil || used[k.Send] {
					t.Fatalf("%v: copy %d gives no new keys: %v", taken, i, err)
				}
				used[k.Send] = true
				s.keys = newKeypair(nil, nil, &k, 0, true)
				s.deliver(s.transport(0), router)
				if kp := p.current.Load(); kp == nil || kp.local != le.Uint32(copies[taken[0]][4:]) {
					t.Fatalf("%v: after copy %d the gateway does not use the first keys", taken, i)
				}
				if q, ok := s.engine.initiations.take(); ok {
					s.engine.initiate(q)
				}
				if sent := int(s.engine.Stats().InitiationsSent); sent != len(used)-1 {
					t.Fatalf("%v: %d initiations after copy %d", taken, sent, i)
				}
			}
			s.engine.Drop(s.device.Key)
			for i, m := range copies {
				if s.engine.indices.get(le.Uint32(m[4:])) != nil {
					t.Errorf("%v: the keys of copy %d outlive the session", taken, i)
				}
			}
		}
	})
}
