package gateways

import (
	"testing"
	"time"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/api"
)

func TestLinkBetween(t *testing.T) {
	a, b, c := gateway.ID{1}, gateway.ID{2}, gateway.ID{3}
	for name, test := range map[string]struct {
		atA, atB linkReport
		state    string
		ms       float64 // 0: no round trip
	}{
		"both ends":           {linkReport{b: {RTT: time.Millisecond}}, linkReport{a: {RTT: 3 * time.Millisecond}}, api.LinkDirect, 3},
		"one end is silent":   {nil, linkReport{a: {RTT: time.Millisecond}}, api.LinkDirect, 1},
		"not yet measured":    {linkReport{b: {}}, nil, api.LinkDirect, 0},
		"both are silent":     {nil, nil, api.LinkUnknown, 0},
		"one end has no link": {linkReport{b: {RTT: time.Millisecond}}, linkReport{c: {}}, api.LinkDown, 0},
		"one end is dead":     {linkReport{}, nil, api.LinkDown, 0},
		"relayed":             {linkReport{b: {Fallback: true}}, linkReport{a: {Relay: c, RTT: time.Hour}}, api.LinkRelayed, 60_000},
		"blocked mesh port":   {linkReport{b: {}}, linkReport{a: {InTrunk: true}}, api.LinkInTrunk, 0},
		"blocked trunk":       {linkReport{b: {}}, linkReport{a: {Fallback: true}}, api.LinkFallback, 0},
	} {
		got := linkBetween(a, b, map[gateway.ID]linkReport{a: test.atA, b: test.atB})
		if got.State != test.state {
			t.Errorf("%s: the state is %s, want %s", name, got.State, test.state)
		}
		if (got.Relay == c.String()) != (test.state == api.LinkRelayed) {
			t.Errorf("%s: the relay is %q", name, got.Relay)
		}
		if (got.RoundTrip == nil) != (test.ms == 0) {
			t.Errorf("%s: got %+v, want a round trip of %v ms", name, got, test.ms)
		}
		if got.RoundTrip != nil && *got.RoundTrip != test.ms {
			t.Errorf("%s: the round trip is %v ms, want %v", name, *got.RoundTrip, test.ms)
		}
	}
}

func FuzzDecodeLinks(f *testing.F) {
	a, b := gateway.ID{1}, gateway.ID{2}
	seed, _ := cbor.Marshal([]linkEnd{{Peer: b, RTT: time.Hour}, {Peer: a, RTT: -1}})
	f.Add(seed)
	f.Fuzz(func(t *testing.T, payload []byte) {
		ends, _ := mesh.Decode[[]linkEnd](payload)
		link := linkBetween(a, b, map[gateway.ID]linkReport{a: reportOf(ends)})
		if ms := link.RoundTrip; ms != nil && (*ms < 0 || *ms > float64(maxRoundTrip.Milliseconds())) {
			t.Fatalf("round trip of %v ms", *ms)
		}
	})
}
