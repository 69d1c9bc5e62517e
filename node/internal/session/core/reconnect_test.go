package core

import (
	"net/netip"
	"testing"
	"time"

	"gatemesh/cluster/model"
)

func TestCandidatePorts(t *testing.T) {
	stored, heard := netip.MustParseAddrPort("203.0.113.1:1001"), netip.MustParseAddrPort("203.0.113.1:2002")
	ports := newCandidatePorts(map[model.Key]model.LastRoute{{1}: {Endpoint: stored}})
	ports.add(heard)
	target := func(attempt int) netip.AddrPort { return ports.target(stored, attempt, func(int) int { return 0 }) }

	// A keepalive may arrive as late as its interval after the start. The next attempt must use its port.
	const keepalive = 25 * time.Second
	for _, pace := range []time.Duration{dialRetry, dialRetry + absenceWait} {
		if attempt := int(keepalive/pace) + 1; target(attempt) != heard {
			t.Errorf("with attempts %v apart, attempt %d goes to %v, want %v", pace, attempt, target(attempt), heard)
		}
	}

	// A forged port displaces neither the first attempt, nor the stored port at either source address of dialRoute.
	if target(0) != stored {
		t.Errorf("the first attempt goes to %v, want %v", target(0), stored)
	}
	type try struct {
		to         netip.AddrPort
		ownAddress bool
	}
	tried := map[try]bool{}
	for attempt := range quickReconnects {
		tried[try{target(attempt), attempt%3 == 2}] = true
	}
	if len(tried) != 4 {
		t.Errorf("the quick attempts try %v, want both ports from both addresses", tried)
	}
}
