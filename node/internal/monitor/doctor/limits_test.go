package doctor

import (
	"strings"
	"testing"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/node/api"
)

func TestEnrolKeyEnding(t *testing.T) {
	const day = 24 * time.Hour
	now := time.Now()
	for name, c := range map[string]struct {
		state       string
		life, left  time.Duration
		spent, uses int
		ephemeral   bool
		want        string
	}{
		"young":                 {api.TokenOpen, 30 * day, 8 * day, 1, 100, false, ""},
		"expires soon":          {api.TokenOpen, 30 * day, 6 * day, 1, 100, false, "expires at"},
		"never used":            {api.TokenOpen, 30 * day, 6 * day, 0, 100, false, ""},
		"short-lived":           {api.TokenOpen, day, day, 1, 100, true, ""},
		"suspended":             {api.TokenSuspended, 30 * day, day, 1, 100, true, ""},
		"rollout is over":       {api.TokenUsed, 30 * day, day, 100, 100, false, ""},
		"rollout nearly over":   {api.TokenOpen, 30 * day, 20 * day, 99, 100, false, ""},
		"expired":               {api.TokenExpired, 30 * day, -day, 1, 100, false, ""},
		"ephemeral, expired":    {api.TokenExpired, 30 * day, -day, 1, 100, true, "has expired"},
		"ephemeral, many spent": {api.TokenOpen, 30 * day, 20 * day, 90, 100, true, "90 of its 100"},
		"ephemeral, all spent":  {api.TokenUsed, 30 * day, 20 * day, 100, 100, true, "100 of its 100"},
		"ephemeral, single use": {api.TokenUsed, 30 * day, 20 * day, 1, 1, true, ""},
	} {
		expires := now.Add(c.left)
		k := api.EnrolKey{State: c.state, Created: expires.Add(-c.life), Expires: expires, Spent: c.spent, Uses: c.uses, Ephemeral: c.ephemeral}
		if got := enrolKeyEnding(k, 7*day, now); !strings.Contains(got, c.want) || (got == "") != (c.want == "") {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}

func TestSameExits(t *testing.T) {
	pairs := sameExits([]model.Gateway{
		{Name: "a", Node: gateway.ID{1, 2, 3}}, {Name: "b", Node: gateway.ID{1, 3, 3}}, {Name: "c", Node: gateway.ID{1, 2, 4}},
	})
	if len(pairs) != 1 || pairs[0][0].Name != "a" || pairs[0][1].Name != "c" {
		t.Errorf("got %v", pairs)
	}
}
