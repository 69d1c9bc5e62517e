package devices

import (
	"encoding/json"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/session/core"
)

// FuzzTransitions: a request or a reply that is accepted is bounded, and the reply can be encoded and printed.
func FuzzTransitions(f *testing.F) {
	for _, seed := range []any{
		transitionList{{Phase: "a later phase", Reason: "SELF has a later reason about GATEWAY", Other: gateway.ID{1}}},
		transitionList{{Time: year10000}},
		transitionList{{Time: -1 << 62}},
		transitionList{{Repeats: -1}},
		transitionList{{Reason: "\x1b[2J"}},
		transitionList{{Phase: "two\nlines"}},
		transitionList{{Reason: strings.Repeat("x", maxText+1)}},
		slices.Repeat([]struct{}{{}}, maxTransitions+1),
		transitionRequest{},
		transitionRequest{{1}},
		make(transitionRequest, api.MaxTransitionDevices+1),
	} {
		b, _ := cbor.Marshal(seed)
		f.Add(b)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		if q, err := mesh.Decode[transitionRequest](b); err == nil && (len(q) == 0 || len(q) > api.MaxTransitionDevices) {
			t.Errorf("Decode accepts a request for %d devices", len(q)) // to the core, no device means all devices
		}
		list, _ := mesh.Decode[transitionList](b)
		if len(list) > maxTransitions {
			t.Errorf("Decode accepts %d transitions, want at most %d", len(list), maxTransitions)
		}
		for _, x := range list {
			shown := x.Describe(gateway.ID.String)
			if _, err := json.Marshal(shown); err != nil {
				t.Errorf("json.Marshal(%#v): %v", shown, err)
			}
			if shown.Repeats < 0 {
				t.Errorf("Decode accepts %d repeats", shown.Repeats)
			}
			if len(x.Reason) > maxText {
				t.Errorf("Decode accepts a reason of %d bytes, want at most %d", len(x.Reason), maxText)
			}
			if strings.ContainsFunc(shown.Phase+shown.Reason, unicode.IsControl) {
				t.Errorf("Describe = %#v, want no control character", shown)
			}
		}
	})
}

func TestDescribeTransition(t *testing.T) {
	c := &Collector{cfg: CollectorConfig{Self: gateway.ID{'a'}}}
	b := gateway.ID{'b'}
	for _, test := range []struct {
		core.Transition
		reason, proxy string
	}{
		{core.Transition{Reason: core.Connected, Other: b}, "the device connected", "b"},
		{core.Transition{Reason: core.GatewayDown, Other: b, Repeats: 2}, "b is down, so a is taking over", ""},
		{core.Transition{Reason: core.GatewayDown}, "another gateway is down, so a is taking over", ""},
		{core.Transition{Reason: core.StillHeard, Other: b}, "the device kept sending to a, although another gateway was taking over", ""},
	} {
		got := c.export([]core.Transition{test.Transition})[0].Describe(func(id gateway.ID) string { return string(id[:1]) })
		if want := (api.Transition{Gateway: "a", Phase: "none", Reason: test.reason, Proxy: test.proxy, Repeats: test.Repeats}); got != want {
			t.Errorf("Describe = %+v, want %+v", got, want)
		}
	}
}

func TestNewestTransitionsAreKept(t *testing.T) {
	at := func(second int64) core.Transition { return core.Transition{Time: time.Unix(second, 0)} }
	got := newest([]core.Transition{at(3), at(1), at(4), at(2)}, 2)
	if want := []core.Transition{at(3), at(4)}; !slices.Equal(got, want) {
		t.Errorf("newest = %v, want %v", got, want)
	}
}
