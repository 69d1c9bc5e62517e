package access

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/directory"
)

// provider rotates refresh tokens, and refuses a token that is used twice. A token is the person's name and some "+".
type provider struct {
	directory.OpenID
	g gateway

	mu      sync.Mutex
	spent   map[string]bool
	answers map[string]error // by name
}

func (g gateway) newProvider() *provider {
	p := &provider{g: g, spent: map[string]bool{}, answers: map[string]error{}}
	p.Groups = map[string]string{api.EveryGroup: api.RoleAdmin}
	must(g.t, g.SetDirectory(g.ctx, api.Directory{OIDC: &p.OIDC}))
	return p
}

// skip advances the Manager's clock. Sleeping for days would run the store's timers.
func (g gateway) skip(d time.Duration) {
	now := g.cfg.Now
	g.cfg.Now = func() time.Time { return now().Add(d) }
}

func (p *provider) Probe(context.Context) error { return nil }

func (p *provider) Recheck(_ context.Context, handle string) (directory.Person, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	name := strings.TrimRight(handle, "+!")
	if err := p.answers[name]; err != nil {
		return directory.Person{}, err
	}
	if p.spent[handle] {
		return directory.Person{}, directory.ErrGone
	}
	p.spent[handle] = true
	return directory.Person{ID: name, Name: name, Handle: handle + "+"}, nil
}

func (p *provider) logIn(name, handle string) api.NewLogin {
	l, err := p.g.admit(p.g.ctx, p.g.usableDirectory(), api.ByOIDC, directory.Person{ID: name, Name: name, Handle: handle})
	must(p.g.t, err)
	return l
}

// addOwners logs people in, and gives each a device.
func (p *provider) addOwners(names ...string) (logins []api.NewLogin) {
	for _, name := range names {
		l := p.logIn(name, name)
		must(p.g.t, p.g.addOwn(api.WithCaller(p.g.ctx, l.Caller), "pc", name[0]))
		logins = append(logins, l)
	}
	return logins
}

// round runs a round of rechecks, and checks whose devices are enabled afterwards.
func (p *provider) round(want string) {
	p.g.t.Helper()
	p.g.skip(recheckEvery)
	must(p.g.t, p.g.recheckDirectory(p.g.ctx, recheckRound{api.ByOIDC, p, p.Groups, p.g.cfg.Now()}))
	var names []string
	for d, err := range p.g.store.Devices() {
		if must(p.g.t, err); d.Enabled {
			names = append(names, d.Owner)
		}
	}
	if got := strings.Join(names, " "); got != want {
		p.g.t.Errorf("enabled are the devices of %q, want %q", got, want)
	}
}

func TestOwnersAreRecheckedWithoutLogin(t *testing.T) {
	withGateway(t, func(t *testing.T, g gateway) {
		p := g.newProvider()
		logins := p.addOwners("anna", "bob")
		_, err := g.CreateInvitation(api.WithCaller(g.ctx, p.logIn("carl", "carl").Caller), api.NewInvitation{Device: "guest"}, "")
		must(t, err)
		p.round("anna bob")
		must(t, g.RevokeLogin(g.ctx, logins[0].Login))
		p.round("anna bob")
		g.skip(day)
		p.round("anna bob")

		p.answers["anna"], p.answers["bob"], p.answers["carl"] = directory.ErrGone, &directory.Fault{}, directory.ErrGone
		for range maxFailures + 1 {
			p.round("bob")
		}
		if open, err := g.ListInvitations(g.ctx); err != nil || len(open) > 0 {
			t.Errorf("%+v, %v", open, err)
		}
		delete(p.answers, "anna")
		p.logIn("anna", "anna!")
		p.round("anna bob")
	})
}

func TestRepeatedFailuresEndALogin(t *testing.T) {
	withGateway(t, func(t *testing.T, g gateway) {
		p := g.newProvider()
		l := p.addOwners("anna")[0]
		for _, answer := range []error{directory.ErrUnconfirmed, directory.ErrUnconfirmed, nil, directory.ErrUnconfirmed, directory.ErrUnconfirmed} {
			p.answers["anna"] = answer
			p.round("anna")
			g.hasRole(l.Token, api.RoleAdmin)
		}
		p.round("")
		g.hasRole(l.Token, "")
		p.answers["anna"] = nil
		p.round("anna")
	})
}

func TestMassRefusalDisablesNobody(t *testing.T) {
	withGateway(t, func(t *testing.T, g gateway) {
		p := g.newProvider()
		logins := p.addOwners("anna", "bob", "carl", "dora")
		for _, l := range logins[:3] {
			p.answers[l.Name] = directory.ErrGone
		}
		p.round("anna bob carl dora")
		g.hasRole(logins[0].Token, "")
		if got := fmt.Sprint(g.CheckDirectories()); !strings.Contains(got, "refuses 3 of the 4 people") {
			t.Error(got)
		}
		delete(p.answers, "anna")
		p.round("anna dora")
	})
}

// A person who logs in without a refresh token does not escape the rechecks.
func TestOwnerWithoutRefreshToken(t *testing.T) {
	withGateway(t, func(t *testing.T, g gateway) {
		p := g.newProvider()
		p.addOwners("anna")
		p.logIn("anna", "")
		must(t, g.addOwn(api.WithCaller(g.ctx, p.logIn("bob", "").Caller), "pc", 2))
		p.answers["anna"] = directory.ErrGone
		p.round("bob")
		g.skip(uncheckedOwner)
		p.round("")
	})
}

func TestOneSideOfASplitHasTheMajority(t *testing.T) {
	for members := 1; members <= 5; members++ {
		for split := range 1 << members { // bit i is the side of member i
			var sides [2]bool
			for i := range members {
				c := contacts{heard: map[cluster.Node]bool{}, unheard: map[cluster.Node]time.Time{}}
				for j := range members {
					if n := (cluster.Node{byte(j)}); j != i {
						c.unheard[n], c.heard[n] = time.Time{}, split>>i&1 == split>>j&1
					}
				}
				if c.hearsMajority(cluster.Node{byte(i)}) {
					sides[split>>i&1] = true
				}
			}
			if sides[0] == sides[1] {
				t.Errorf("%d members, split %b: %v", members, split, sides)
			}
		}
	}
}
