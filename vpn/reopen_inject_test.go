package vpn

import (
	"errors"
	"net/netip"
	"sync"
	"testing"

	"gatemesh/vpn/vpntest"
)

// TestInjectWhileReopening opens what another gateway has received while the TUN is being replaced; it is for -race.
func TestInjectWhileReopening(t *testing.T) {
	e := newStoppedEngine(t)
	_, far := addSession(t, e, netip.MustParseAddr("10.0.0.9"))
	done := make(chan error)
	go func() { done <- e.Run(t.Context()) }()
	e.tun().Close()
	if err := <-done; !errors.Is(err, ErrTUN) {
		t.Fatalf("Run = %v, want %v", err, ErrTUN)
	}
	packet := vpntest.Packet(netip.MustParseAddr("10.0.0.9"), netip.MustParseAddr("10.0.0.1"), 17, make([]byte, 4))
	m := sealed(t, far, string(packet)) // needs no padding
	var both sync.WaitGroup
	start := make(chan struct{})
	both.Go(func() {
		<-start
		e.InjectTransport(m, deviceAddr, nil)
	})
	both.Go(func() {
		<-start
		if err := e.Reopen(vpntest.NewTUN(0)); err != nil {
			t.Error(err)
		}
	})
	close(start)
	both.Wait()
	e.WantCounters(t, "after InjectTransport", Counters{"RxPackets": 1})
}
