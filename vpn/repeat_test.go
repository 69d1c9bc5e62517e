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
		"symmetric NAT":   {true, router, repeatGap},
		"port kept":       {true, intruder.AddrPort, repeatWait},
		"it knocked here": {false, router, repeatWait},
	} {
		synctest.Test(t, func(t *testing.T) {
			v := newVictim(t)
			k := v.scriptedDevice.identity.public
			v.enqueue(v.initiation(), intruder, c.injected)
			v.handleHandshake(v.handshakes.take())
			v.RepeatResponse(k, c.to)
			var sent [3]uint64
			for i, d := range []time.Duration{c.after - 1, 1, time.Second} {
				time.Sleep(d)
				v.fireTimers(v.peer(k), v.now())
				sent[i] = v.Stats().ResponsesSent
			}
			if sent != [...]uint64{1, 2, 2} {
				t.Errorf("%s: %v responses just before %v, then, and later", name, sent, c.after)
			}
			v.RepeatResponse(k, intruder.AddrPort)
			time.Sleep(repeatWait - 1)
			if v.fireTimers(v.peer(k), v.now()); v.Stats().ResponsesSent != 2 {
				t.Errorf("%s: a third copy to the first address did not wait", name)
			}
		})
	}
}
