package probe

import (
	"context"
	"net"
	"net/netip"
	"strings"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/internal/peers"
)

func TestProbeHistory(t *testing.T) {
	letters := map[peers.ProbeState]string{peers.ProbeAnswered: "a", peers.ProbeDoubtful: "d", peers.ProbeFailing: "f"}
	for _, c := range []struct {
		name   string
		probes string // + is answered, - is missed
		want   string // the first letter of the state after each probe
	}{
		{name: "a few misses", probes: "+-+--+-+++", want: "aaaaddddda"},
		{name: "two outages", probes: "-----+----+++", want: "dddffddddfdda"},
	} {
		h := History{State: peers.ProbeUnknown}
		got := ""
		for _, probe := range c.probes {
			h = h.after(networkRules, probe == '+', time.Now())
			report := peers.Probes{Fitness: peers.Fit, Networks: map[uint32]peers.Probe{NameHash("lan"): {State: h.State}}}
			got += letters[ReachabilityOf(report, "lan")]
		}
		if got != c.want {
			t.Errorf("%s: the probes %s give the states %s, want %s", c.name, c.probes, got, c.want)
		}
	}
}

func TestProbe(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	to := netip.MustParseAddrPort(l.Addr().String())
	if err := Send(ctx, to); err != nil {
		t.Errorf("Send to an open port: %v", err)
	}
	l.Close()
	if Send(ctx, to) == nil {
		t.Error("Send to a closed port succeeds")
	}
	if err := Send(ctx, netip.AddrPortFrom(to.Addr(), 0)); err != nil && strings.Contains(err.Error(), "not permitted to ping") {
		testenv.Missing(t, "this test needs to send pings: %v", err)
	} else if err != nil {
		t.Errorf("Send of a ping: %v", err)
	}
}
