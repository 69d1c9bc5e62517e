package vpn

import (
	"net/netip"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/vpn/noise"
)

func TestUnknownIndexLimitBehindBalancer(t *testing.T) {
	for behind, want := range map[bool]int{false: sourceBurst, true: addressBurst} {
		for _, first := range []string{"192.0.2.1", "2001:db8::1"} {
			limiter := newUnknownIndexLimiter()
			addr := netip.MustParseAddr(first)
			allowed := 0
			for port := range uint16(unknownRate) {
				if limiter.allow(netip.AddrPortFrom(addr, port+1), behind, time.Hour) {
					allowed++
				}
				if addr.Is6() { // the addresses of one /64 count as one source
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
		t.Errorf("%d messages of the first channel have waited, want %d", n, maxEarlyMessages-1)
	}
	if n := len(e.take(second, earlyLifetime)); n != 0 || len(e.waiting) != 0 {
		t.Errorf("%d expired messages were passed on, and %d are left; want 0 and 0", n, len(e.waiting))
	}
}

// A device answers the renewal, and moves before it has received a message under the new keys.
func TestMoveDuringRenewal(t *testing.T) {
	for _, usedNewKeys := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			e, p, far, sent := takenOver(t)
			local, _ := e.indices.reserve()
			renewed := newKeypair(p, e.identities.current(), &noise.Keys{Local: local, Remote: 9}, e.now(), true)
			p.mu.Lock()
			p.install(renewed)
			e.indices.put(renewed)
			p.mu.Unlock()
			if usedNewKeys {
				e.receiveOne(sealed(t, newKeypair(nil, nil, &noise.Keys{Local: 9, Remote: local}, e.now(), false), ""), deviceAddr)
			}
			elsewhere := netip.MustParseAddrPort("203.0.113.77:7")
			e.receiveOne(sealed(t, far, ""), elsewhere)
			if q, ok := e.initiations.take(); ok {
				e.initiate(q)
			}
			called := slices.ContainsFunc(*sent, func(m sentMessage) bool { return m.kind == typeInitiation && m.to == elsewhere })
			if called == usedNewKeys {
				t.Errorf("the device has used the new keys: %t; it gets an initiation at its new address: %t, want %t", usedNewKeys, called, !called)
			}
		})
	}
}

// Somebody replays recorded messages at the successor. The device still gets each initiation, and ever more time to answer.
func TestReplaysDoNotStarveRenewal(t *testing.T) {
	const ms = time.Millisecond
	for ports, want := range map[int][]time.Duration{
		1:    {0, 1000 * ms, 2000 * ms, 3000 * ms, 4600 * ms, 7800 * ms},
		1000: {0, 200 * ms, 600 * ms, 1400 * ms, 3000 * ms, 6200 * ms},
	} {
		synctest.Test(t, func(t *testing.T) {
			e, _, far, sent := takenOver(t)
			var got []time.Duration
			begin := time.Now()
			for i := range 100 {
				*sent = nil
				e.receiveOne(sealed(t, far, ""), netip.AddrPortFrom(netip.MustParseAddr("198.51.100.66"), uint16(1+i%ports)))
				if q, ok := e.initiations.take(); ok {
					e.initiate(q)
				}
				if slices.ContainsFunc(*sent, func(m sentMessage) bool { return m.kind == typeInitiation && m.to == deviceAddr }) {
					got = append(got, time.Since(begin))
				}
				time.Sleep(100 * ms)
			}
			if !slices.Equal(got, want) {
				t.Errorf("replays from %d ports: the device got initiations at %v, want %v", ports, got, want)
			}
		})
	}
}
