package node_test

import (
	"net/netip"
	"testing"
	"time"

	"gatemesh/node/api"
)

// inOffice runs a subtest with two gateways and a phone that the first one serves.
func inOffice(t *testing.T, name string, l layout, at place, backups bool, test func(*fleet, *phone)) {
	withFleet(t, name, 0, 0, func(f *fleet) {
		f.startIn(l)
		f.startIn(l)
		f.WaitReady(15*time.Second, f.gateways...)
		p := f.newPhone(1, l, at, f.phoneFile("phone", backups))
		p.wantBack(2*time.Second, time.Second)
		test(f, p)
	})
}

func (p *phone) wantBack(watch, limit time.Duration) {
	p.f.t.Helper()
	if back := p.outage(watch, stepLimit); back > limit {
		p.f.t.Fatalf("back after %v, want %v; it sends to %v", back, limit, p.Peer(p.f.t).Endpoint)
	}
}

func TestPhoneLeavesOffice(t *testing.T) {
	t.Parallel()
	for _, l := range []layout{mapped, twoAddresses} {
		inOffice(t, "after a drain, "+string(l), l, officeWiFi, false, func(f *fleet, p *phone) {
			drained := succeeds(f.gateways[0].Drain(f.t.Context(), api.Drain{}))
			if direct := drained.Left == 0; direct != (l == twoAddresses) {
				f.t.Errorf("%+v", drained)
			}
			p.wantBack(stepWatch, 0)
			p.move(carrierNAT)
			p.wantBack(time.Second, time.Second)
		})
	}
	inOffice(t, "a backup gateway finds it", mapped, officeWiFi, true, func(f *fleet, p *phone) {
		p.SetEndpoint(f.t, netip.AddrPortFrom(f.gateways[0].Addr, 51820))
		p.move(homeRouter)
		p.wantBack(time.Second, 26*time.Second)
	})
}

func TestPhoneMovesInTakeover(t *testing.T) {
	t.Parallel()
	inOffice(t, "before a drain", oneLAN, homeRouter, false, func(f *fleet, p *phone) {
		p.move(carrierNAT)
		go func() { _, _ = f.gateways[0].Drain(f.t.Context(), api.Drain{}) }() // it leaves the phone proxied
		time.Sleep(20 * time.Millisecond)
		p.wantBack(stepWatch, time.Second)
	})
	inOffice(t, "after the renewal has left", oneLAN, unfiltered, false, func(f *fleet, p *phone) {
		f.gateways[0].Kill()
		time.Sleep(500 * time.Millisecond)
		p.setOffline(true)
		time.Sleep(2900 * time.Millisecond)
		p.move(unfiltered)
		p.setOffline(false)
		p.wantBack(time.Second, time.Second)
	})
}
