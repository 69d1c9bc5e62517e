package access

import (
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"gatemesh/node/api"
)

// A plan lists a key exactly if the document changes that key, so that applying a document twice reports no change.
func TestPlanListsOnlyChangedEnrolKeys(t *testing.T) {
	withGateway(t, func(t *testing.T, g testGateway) {
		const object = "enrol key office"
		office := api.ConfigEnrolKey{
			Name:    "office",
			Secret:  strings.Repeat("a", 26),
			Expires: time.Now().Add(day).Format(time.RFC3339),
		}
		wantChanges := func(what string, key api.ConfigEnrolKey, want ...api.ConfigChange) EnrolKeyPlan {
			t.Helper()
			const merge = false
			plan, err := g.PlanEnrolKeys([]api.ConfigEnrolKey{key}, merge)
			must(t, err)
			if diff := cmp.Diff(want, plan.Changes); diff != "" {
				t.Errorf("PlanEnrolKeys of %s: changes (-want +got):\n%s", what, diff)
			}
			return plan
		}
		plan := wantChanges("a new key", office, api.ConfigChange{What: api.Added, Object: object})
		must(t, g.SetParents(g.ctx, plan.Add))
		must(t, g.store.AddGrant(g.ctx, plan.Add[0]))

		wantChanges("the same key", office)
		wantChanges("only the name", api.ConfigEnrolKey{Name: office.Name})

		moreUses := office
		moreUses.Uses = new(5)
		wantChanges("more uses", moreUses, api.ConfigChange{What: api.Changed, Object: object, Fields: []string{"uses: 1 → 5"}})

		replaced := office
		replaced.Secret = strings.Repeat("b", 26)
		wantChanges("another secret", replaced, api.ConfigChange{What: api.Changed, Object: object, Fields: []string{"secret"}})
	})
}
