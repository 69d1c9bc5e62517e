package network

import (
	"testing"
	"time"
	"unicode"

	"gatemesh/internal/gateway"
	"gatemesh/node/internal/peers"
)

// While a network has no exit, flows wait for the exits that it had. Once an exit is back, they wait for the others
// only for restartWait.
func TestOutage(t *testing.T) {
	type step struct {
		after    time.Duration
		gateways string // a letter for each exit; a capital letter if the exit is down
		awaited  string
	}
	for name, steps := range map[string][]step{
		"the only exit":         {{0, "a", ""}, {0, "A", "a"}, {time.Hour, "A", "a"}, {0, "a", ""}},
		"another exit is left":  {{0, "ab", ""}, {0, "Ab", ""}},
		"one exit stays away":   {{0, "AB", "ab"}, {time.Hour, "aB", "b"}, {restartWait - 1, "aB", "b"}, {1, "aB", ""}},
		"an exit fails again":   {{0, "ABC", "abc"}, {0, "abC", "c"}, {0, "aBC", "c"}},
		"a second outage":       {{0, "AB", "ab"}, {0, "aB", "b"}, {time.Second, "AB", "ab"}, {time.Hour, "Ab", "a"}},
		"an exit is removed":    {{0, "AB", "ab"}, {0, "B", "b"}},
		"the exit is replaced":  {{0, "A", "a"}, {0, "b", ""}},
		"all exits are removed": {{0, "A", "a"}, {0, "", ""}},
	} {
		var o outage
		now := time.Now()
		for i, s := range steps {
			var all []candidate
			for _, letter := range s.gateways {
				c := candidate{node: gateway.ID{byte(unicode.ToLower(letter))}}
				if unicode.IsLower(letter) {
					c.fitness = peers.Fit
				}
				all = append(all, c)
			}
			now = now.Add(s.after)
			o = o.next(all, now)
			var got []byte
			for _, id := range o.awaited {
				got = append(got, id[0])
			}
			if string(got) != s.awaited {
				t.Errorf("%s, step %d: flows wait for %q, want %q", name, i, got, s.awaited)
			}
		}
	}
}
