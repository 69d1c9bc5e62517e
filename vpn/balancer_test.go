package vpn

import (
	"net/netip"
	"testing"
	"testing/synctest"
	"time"
)

func TestUnknownIndexLimitBehindBalancer(t *testing.T) {
	for behind, want := range map[bool]int{false: sourceBurst, true: addressBurst} {
		for _, first := range []string{"192.0.2.1", "2001:db8::1"} {
			limiter, addr, allowed := newUnknownIndexLimiter(), netip.MustParseAddr(first), 0
			for port := range uint16(unknownRate) {
				if limiter.allow(netip.AddrPortFrom(addr, port+1), behind, time.Hour) {
					allowed++
				}
				if addr.Is6() {
					addr = addr.Next()
				}
			}
			if allowed != want {
				t.Errorf("behind a balancer: %v; %d ports of %s were reported, want %d", behind, allowed, first, want)
			}
		}
	}
}

func TestEarlyMessagesAreBounded(t *testing.T) {
	var e earlyMessages
	first, second := channelID{number: 1}, channelID{number: 2}
	e.put(second, nil, 0)
	for range 2 * maxEarlyMessages {
		e.put(first, nil, 0)
	}
	e.put(second, nil, 0)
	if n := len(e.take(first, 0)); n != maxEarlyMessages-1 {
		t.Errorf("%d messages waited", n)
	}
	if n := len(e.take(second, earlyLifetime)); n != 0 || len(e.waiting) != 0 {
		t.Errorf("%d expired messages were passed on, and %d are left", n, len(e.waiting))
	}
}

func TestCandidateCallsAreLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g, p, far, _ := takenOver(t)
		calls := 0
		for port := range uint16(100) {
			g.receiveOne(sealed(t, far, ""), netip.AddrPortFrom(netip.MustParseAddr("198.51.100.66"), port+1))
			if p.sentHandshake.Load() == 0 { // as the worker does
				calls++
				p.sentHandshake.Store(int64(g.now()))
			}
			time.Sleep(10 * time.Millisecond)
		}
		if want := int(time.Second / candidateInterval); calls != want {
			t.Errorf("%d handshakes in a second, want %d", calls, want)
		}
	})
}
