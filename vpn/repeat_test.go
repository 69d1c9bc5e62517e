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
		"symmetric NAT": {injected: true, to: router},
		"port kept":     {injected: true, to: intruder.AddrPort, waits: true},
		"not steered":   {to: router, waits: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			v := newBadInputTarget(t)
			k := v.scriptedDevice.Identity.Public
			if c.injected {
				v.Inject(k, v.OpenInitiation(t, v.initiation()), Route{Addr: intruder.AddrPort})
			} else {
				v.enqueue(v.initiation(), intruder)
			}
			v.handleHandshake(v.takeHandshake())
			v.RepeatResponse(k, Route{Addr: c.to})
			var sent [4]uint64
			want := [4]uint64{2, 2, 2, 2}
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
			v.fireTimers(v.peer(k), v.now())
			if v.Stats().ResponsesSent != 2 {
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
		"symmetric NAT":   {steered: true, backupPeer: otherPort, responses: 2},
		"after a reboot":  {steered: true, staleMapping: true, backupPeer: otherPort, responses: 3},
		"port kept":       {steered: true, backupPeer: intruder.AddrPort, responses: 1},
		"another address": {steered: true, backupPeer: netip.AddrPortFrom(intruder.Addr().Next(), otherPort.Port()), responses: 1},
		"not steered":     {backupPeer: otherPort, responses: 1},
	} {
		synctest.Test(t, func(t *testing.T) {
			v := newBadInputTarget(t)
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
			v := newBadInputTarget(t)
			k := v.scriptedDevice.Identity.Public
			to := Route{Addr: intruder.AddrPort}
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

// Each copy of a response gives the client other keys. The gateway uses the keys that the client confirms first, and
// initiates a handshake if the client confirms more.
func TestCopiesOfResponseHaveOwnKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, taken := range [][]int{{0}, {1}, {2}, {0, 1}, {2, 0}} {
			s := newTestBackupPeer(t)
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
				if err != nil {
					t.Fatalf("copies %v: Finish(copy %d): %v", taken, i, err)
				}
				if used[k.Send] {
					t.Fatalf("copies %v: copy %d gives the keys of an earlier copy", taken, i)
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
					t.Fatalf("copies %v: %d initiations after copy %d, want %d", taken, sent, i, len(used)-1)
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
