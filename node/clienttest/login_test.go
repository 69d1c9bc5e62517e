package clienttest

import (
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/vpn/client"
)

// warningCounter counts the warnings of a login's end in a log.
type warningCounter struct{ atomic.Int32 }

func (c *warningCounter) Write(line []byte) (int, error) {
	c.Add(int32(strings.Count(string(line), "the login ends soon")))
	return len(line), nil
}

func TestClientAsksForLogin(t *testing.T) {
	inWorld(t, 1, func(w *world) {
		ctx, g := w.t.Context(), w.gateways[0]
		g.Stop()
		g.Start(func(c *node.Config) { c.Admin = ":7443" })
		w.WaitReady(15*time.Second, g)
		_, err := g.API().Accounts.AddUser(ctx, api.NewUser{Name: "anna", Role: api.RoleAdmin, Password: "korrekt pferd"})
		w.must(err)
		anna, err := g.API().Accounts.Login(ctx, api.Credentials{Name: "anna", Password: "korrekt pferd"})
		w.must(err)
		_, err = g.API().Fleet.SetDetails(ctx, api.DetailChange{Devices: []string{"laptop"}, Tag: []string{"pc"}, Details: api.Details{Owner: &api.Owner{ID: anna.ID, Name: "anna"}}})
		w.must(err)
		_, err = g.API().Rulebook.RequireLogin(ctx, api.LoginRequirementChange{Devices: "tag:pc", Lifetime: 60})
		w.must(err)

		var warnings warningCounter
		var opened atomic.Int32
		w.log, w.openLink = &warnings, func(link string) error {
			if opened.Add(1); link != "https://"+g.Addr.String()+":7443/#/connect/laptop" {
				w.t.Errorf("opened %s", link)
			}
			return nil
		}
		want := func(after time.Duration, state string, links, warned int32) {
			w.t.Helper()
			time.Sleep(after)
			if s := w.status(); s.State != state || opened.Load() != links || warnings.Load() != warned {
				w.t.Fatalf("%d links, %d warnings, %+v", opened.Load(), warnings.Load(), s)
			}
		}
		w.connect()
		want(0, client.LoginRequired, 1, 0)
		login, err := g.API().Fleet.LogInDevice(api.WithCaller(ctx, anna.Caller), "laptop")
		w.must(err)
		want(time.Second, client.Connected, 1, 0)
		want(time.Until(*login.Until)-16*time.Second, client.Connected, 1, 0)
		want(2*time.Second, client.Connected, 1, 1)
		want(time.Until(*login.Until)+time.Second, client.LoginRequired, 2, 1)
	})
}
