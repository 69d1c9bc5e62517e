package node_test

import (
	"slices"
	"testing"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

// grow has one more gateway join.
func (f *fleet) grow() {
	n := len(f.gateways)
	f.gateways = append(f.gateways, f.Gateway(n+1, string(rune('a'+n))))
	f.last().Start()
	f.WaitReady(15*time.Second, f.gateways...)
}

// wantSessions checks how many devices each gateway serves.
func (f *fleet) wantSessions(want ...int) {
	f.t.Helper()
	got := make([]int, len(f.gateways))
	for i, g := range f.gateways {
		for _, d := range f.devices {
			if f.row(d).Owner == cluster.GatewayID(meshID(g)) {
				got[i]++
			}
		}
	}
	if !slices.Equal(got, want) {
		f.t.Errorf("the gateways serve %v devices, want %v", got, want)
	}
}

func TestSpread(t *testing.T) {
	t.Parallel()
	withFleet(t, "gateways that join get their shares, and no packet is lost", 1, 6, func(f *fleet) {
		f.oldFiles(slices.Repeat(stubborn, 2)...)
		for _, want := range [][]int{{6, 6}, {4, 4, 4}} {
			f.grow()
			f.suffer(f.last(), 0, 110*time.Millisecond, func() { time.Sleep(5 * time.Second) })
			f.wantSessions(want...)
		}
	})
	withLongFleet(t, "idle devices move, but not to a gateway that only restarts", 1, 2, func(f *fleet) {
		f.oldFiles(nodetest.Behind(vpntest.Symmetric), nodetest.Behind(vpntest.PortKept))
		f.grow()
		time.Sleep(10 * time.Second)
		f.wantSessions(2, 2)
		f.gateways[0].Stop()
		f.gateways[0].Start()
		f.WaitReady(15*time.Second, f.gateways...)
		time.Sleep(10 * time.Second)
		f.wantSessions(0, 4)
	})
}
