package access

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/internal/admin/directory"
)

// wantInOps checks whose owner record has the group ops.
func (p *provider) wantInOps(want string) {
	p.g.t.Helper()
	people, err := p.g.store.People()
	must(p.g.t, err)
	var names []string
	for _, person := range people {
		if slices.Contains(person.Groups, "oidc/ops") {
			names = append(names, person.Name)
		}
	}
	slices.Sort(names)
	if got := strings.Join(names, " "); got != want {
		p.g.t.Errorf("in the group: %q, want %q", got, want)
	}
}

func TestGroupsHaveNoGracePeriod(t *testing.T) {
	withGateway(t, func(t *testing.T, g testGateway) {
		const all = "anna bob carl"
		p := g.newProvider()
		p.addOwners("anna", "bob", "carl")
		p.wantInOps(all)
		p.answers["anna"], p.answers["bob"] = directory.ErrGone, &directory.Fault{}
		p.logIn("carl", "") // without a refresh token, the groups last as long as the login
		p.round(all)
		p.wantInOps("bob carl")
		g.skip(uncheckedLogin)
		p.round(all)
		p.wantInOps("bob")
		p.logIn("anna", "anna!")
		p.wantInOps("anna bob")
	})
}

func TestGroupsAreStoredOnlyWhileRechecked(t *testing.T) {
	withGateway(t, func(t *testing.T, g testGateway) {
		p := g.newProvider()
		l := p.addOwners("anna")[0]
		must(t, g.store.RemoveOwnDevice(g.ctx, g.DevicesOf(l.ID)[0], g.cfg.Now()))
		must(t, g.RevokeLogin(g.ctx, l.Login))
		p.round("")
		p.wantInOps("")
	})
}

func TestGroupsOfRulesAreStoredFirst(t *testing.T) {
	withGateway(t, func(t *testing.T, g testGateway) {
		var groups []string
		for i := range 2000 {
			groups = append(groups, fmt.Sprintf("team-%04d", i))
		}
		rule, err := cluster.NewRule(cluster.Selector{Kind: cluster.SelectGroup, Name: "oidc/team-1999"}, cluster.Selector{Kind: cluster.SelectAny}, "", "")
		must(t, err)
		must(t, g.store.ChangeRules(g.ctx, cluster.RuleChange{Put: []cluster.Rule{rule}}))
		got := g.boundedGroups(api.ByOIDC, groups)
		if len(strings.Join(got, "")) > maxGroupBytes || !slices.Contains(got, "team-1999") {
			t.Errorf("%d groups, the last is %s", len(got), got[len(got)-1])
		}
	})
}

func TestOnlyTheDirectoryVerifiesAnOwner(t *testing.T) {
	withGateway(t, func(t *testing.T, g testGateway) {
		const all = "anna bob carl"
		p := g.newProvider()
		logins := p.addOwners("anna", "bob", "carl")
		for name := range strings.FieldsSeq(all) {
			p.changeOwner(name, func(o *cluster.Owner, _ *ownerState) { o.Unverified = true })
		}
		p.answers["bob"], p.answers["carl"] = &directory.Fault{}, &directory.Fault{}
		p.logIn("carl", "carl!")
		p.round(all)
		people, err := g.store.People()
		must(t, err)
		for _, l := range logins {
			if got := people[l.ID].Disabled; got != (l.Name == "bob") {
				t.Errorf("%s counts as disabled: %v", l.Name, got)
			}
		}
	})
}
