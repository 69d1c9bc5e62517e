package probe

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"strings"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/internal/peers"
)

func TestProbeHistory(t *testing.T) {
	for answers, want := range map[string]string{"+-+--+-+++": "0000111110", "-----+----+++": "1112211112110"} {
		h, got := History{State: peers.ProbeUnknown}, ""
		for _, a := range answers {
			h = h.after(networkRules, a == '+', time.Now())
			got += fmt.Sprint(int(ReachabilityOf(peers.Probes{Fitness: peers.Fit, Networks: map[uint32]peers.Probe{NameHash("n"): {State: h.State}}}, "n") - peers.ProbeAnswered))
		}
		if got != want {
			t.Errorf("%s: %s, want %s", answers, got, want)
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
	open := Send(ctx, to)
	if l.Close(); open != nil || Send(ctx, to) == nil {
		t.Errorf("an open port: %v; or a closed one passes", open)
	}
	if err := Send(ctx, netip.AddrPortFrom(to.Addr(), 0)); err != nil && strings.Contains(err.Error(), "not permitted to ping") {
		testenv.Missing(t, "this test needs to send pings: %v", err)
	} else if err != nil {
		t.Error(err)
	}
}
