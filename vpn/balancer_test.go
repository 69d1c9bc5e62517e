package vpn

import (
	"net/netip"
	"testing"
	"time"
)

func TestUnknownIndexLimitBehindBalancer(t *testing.T) {
	const devices = 100
	for behind, want := range map[bool]int{false: sourceBurst, true: devices} {
		g, allowed := idle(t), 0
		g.SetBehindBalancer(behind)
		for port := range uint16(devices) {
			if g.unknownIndices.allow(g.limitedSource(netip.AddrPortFrom(deviceAddr.Addr(), port+1)), time.Hour) {
				allowed++
			}
		}
		if allowed != want {
			t.Errorf("behind a balancer: %v; %d ports of one address were reported, want %d", behind, allowed, want)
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
