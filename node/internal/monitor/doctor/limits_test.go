package doctor

import (
	"strings"
	"testing"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/node/api"
)

// The doctor warns a week before a key that is in use expires. Ephemeral devices enrol again and again, so their key
// also must not run out of uses.
func TestEnrolKeyEnding(t *testing.T) {
	const day = 24 * time.Hour
	const month = 30 * day
	now := time.Now()
	for name, c := range map[string]struct {
		state       string
		life, left  time.Duration
		spent, uses int
		ephemeral   bool
		want        string
	}{
		"young":                 {state: api.TokenOpen, life: month, left: 8 * day, spent: 1, uses: 100},
		"expires soon":          {state: api.TokenOpen, life: month, left: 6 * day, spent: 1, uses: 100, want: "expires at"},
		"never used":            {state: api.TokenOpen, life: month, left: 6 * day, uses: 100},
		"short-lived":           {state: api.TokenOpen, life: day, left: day, spent: 1, uses: 100, ephemeral: true},
		"suspended":             {state: api.TokenSuspended, life: month, left: day, spent: 1, uses: 100, ephemeral: true},
		"rollout is over":       {state: api.TokenUsed, life: month, left: day, spent: 100, uses: 100},
		"rollout nearly over":   {state: api.TokenOpen, life: month, left: 20 * day, spent: 99, uses: 100},
		"expired":               {state: api.TokenExpired, life: month, left: -day, spent: 1, uses: 100},
		"ephemeral, expired":    {state: api.TokenExpired, life: month, left: -day, spent: 1, uses: 100, ephemeral: true, want: "has expired"},
		"ephemeral, many spent": {state: api.TokenOpen, life: month, left: 20 * day, spent: 90, uses: 100, ephemeral: true, want: "90 of its 100"},
		"ephemeral, all spent":  {state: api.TokenUsed, life: month, left: 20 * day, spent: 100, uses: 100, ephemeral: true, want: "100 of its 100"},
		"ephemeral, single use": {state: api.TokenUsed, life: month, left: 20 * day, spent: 1, uses: 1, ephemeral: true},
	} {
		expires := now.Add(c.left)
		k := api.EnrolKey{
			State:     c.state,
			Created:   expires.Add(-c.life),
			Expires:   expires,
			Spent:     c.spent,
			Uses:      c.uses,
			Ephemeral: c.ephemeral,
		}
		if got := enrolKeyEnding(k, 7*day, now); !strings.Contains(got, c.want) || (got == "") != (c.want == "") {
			t.Errorf("%s: enrolKeyEnding = %q, want %q", name, got, c.want)
		}
	}
}

func TestSameExits(t *testing.T) {
	pairs := sameExits([]model.Gateway{
		{Name: "a", Node: gateway.ID{1, 2, 3}}, {Name: "b", Node: gateway.ID{1, 3, 3}}, {Name: "c", Node: gateway.ID{1, 2, 4}},
	})
	if len(pairs) != 1 {
		t.Fatalf("sameExits = %v, want one pair", pairs)
	}
	if got := pairs[0][0].Name + " and " + pairs[0][1].Name; got != "a and c" {
		t.Errorf("sameExits pairs %s, want a and c, whose IDs begin alike", got)
	}
}
