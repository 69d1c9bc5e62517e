package network

import (
	"testing"
	"time"

	"gatemesh/cluster"
)

func TestLoginStates(t *testing.T) {
	now, device := time.Unix(1e9, 0), cluster.Key{1}
	group := func(name string, lifetime time.Duration) cluster.LoginRequirement {
		return cluster.LoginRequirement{Devices: cluster.Selector{Kind: cluster.SelectGroup, Name: name}, Lifetime: lifetime}
	}
	people := cluster.People{
		"member":    {Source: cluster.SourceOIDC, Groups: []string{"oidc/ops"}},
		"both":      {Source: cluster.SourceOIDC, Groups: []string{"oidc/admins", "oidc/ops"}},
		"outsider":  {Source: cluster.SourceOIDC, Groups: []string{"oidc/sales"}},
		"disabled":  {Source: cluster.SourceOIDC, Groups: []string{"oidc/ops"}, Disabled: true},
		"groupless": {Source: cluster.SourceOIDC},
		"local":     {Source: cluster.SourceLocal},
	}
	for _, c := range []struct {
		name, owner, loginOf string
		age                  time.Duration // of the login
		required, locked     bool
	}{
		{"logged in", "member", "member", 2 * time.Hour, true, false},
		{"login has ended", "member", "member", 12 * time.Hour, true, true},
		{"the shortest lifetime applies", "both", "both", 2 * time.Hour, true, true},
		{"login of a former owner", "member", "outsider", 0, true, true},
		{"login from a slightly fast clock", "member", "member", -time.Minute, true, false},
		{"login from the future", "member", "member", -time.Hour, true, true},
		{"in another group", "outsider", "", 0, false, true},
		{"local user", "local", "", 0, false, true},
		{"disabled member", "disabled", "", 0, true, true},
		{"no known group", "groupless", "", 0, true, true},
		{"unknown person", "stranger", "", 0, true, true},
	} {
		created := now.Add(-c.age)
		s := RuleState{
			Now: now, People: people, Selectable: map[cluster.Key]Selectable{device: {OwnerID: c.owner}},
			LoginPolicy:  cluster.LoginPolicy{Requirements: cluster.LoginRequirements{group("oidc/ops", 12*time.Hour), group("oidc/admins", time.Hour)}},
			DeviceLogins: []cluster.DeviceLogin{{Device: device, OwnerID: c.loginOf, Created: created, Expires: created.Add(12 * time.Hour)}},
		}
		if state, required := s.Compile().Login(device); required != c.required || state.Locked() != c.locked {
			t.Errorf("%s: required: %v, %+v", c.name, required, state)
		}
	}
}
