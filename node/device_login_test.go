package node_test

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/testenv"
	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/internal/admin/directory/directorytest"
	"gatemesh/node/nodetest"
)

// loginFleet is a fleet in which anna's device needs her login, which lasts a minute. The rules let it reach the server.
type loginFleet struct {
	*fleet
	laptop, server *nodetest.Device
}

func servePage(c *node.Config) { c.Admin = ":7443" }

func withLoginFleet(t *testing.T, name string, gateways int, devices string, test func(loginFleet)) {
	withFleet(t, name, gateways, 2, func(plain *fleet) {
		f, ctx, g := loginFleet{plain, plain.devices[0], plain.devices[1]}, plain.t.Context(), plain.gateways[0]
		succeeds(g.AddUser(ctx, api.NewUser{Name: "anna", Password: "korrekt pferd", Role: api.RoleUser, Groups: []string{"staff"}}))
		owner := annaAt(f.t, g).ID + " anna"
		f.ok(errorOf(g.SetDetails(ctx, api.DetailChange{Devices: []string{"d1"}, Tag: []string{"laptop"}, Details: api.Details{Owner: &owner}})))
		f.changeRules(g, api.RuleChange{Defaults: api.RuleDefaults{Devices: api.Allow}})
		f.wantOpen("without a requirement", true)
		succeeds(g.RequireLogin(ctx, api.LoginRequirementChange{Devices: devices, Lifetime: 60}))
		f.wantOpen("with a requirement", false)
		test(f)
	}, servePage)
}

// An invited device gets its owner and tags, and its file says where to unlock the device.
func TestInvitedDeviceIsToldWhereToLogIn(t *testing.T) {
	t.Parallel()
	withLoginFleet(t, "by tag", 1, "tag:laptop", func(f loginFleet) {
		g, ctx := f.last(), f.t.Context()
		details := api.Details{Owner: new(annaAt(f.t, g).ID + " anna"), Tags: []string{"laptop"}}
		_, code, _ := strings.Cut(succeeds(g.CreateInvitation(ctx, api.NewInvitation{Device: "new", Details: details})).URL, "/invite/")
		guest := api.WithCaller(ctx, succeeds(g.LoginWithCode(ctx, api.LinkCode{Code: code})).Caller)
		e := succeeds(g.AddOwnDevice(guest, api.NewOwnDevice{PublicKey: newPublicKey()}))
		page := succeeds(g.ShowLoginPolicy(ctx)).URL
		if e.Device.Owner != "anna" || page == "" || !strings.Contains(e.Text, "open "+page+"\n") {
			f.t.Errorf("the owner is %q, the page is %q, and the file is\n%s", e.Device.Owner, page, e.Text)
		}
		if _, n, err := g.SearchDevices(ctx, api.DeviceQuery{State: "locked"}); err != nil || n != 2 {
			f.t.Errorf("%d devices are locked, want d1 and new: %v", n, err)
		}
	})
}

// isOpen sends a ping to the server. All pings of a client are one flow.
func (f loginFleet) isOpen() bool { return f.laptop.Ping(f.server.Inner, 50*time.Millisecond) }

// wantOpen fails unless the tunnel is open or closed within a second, and returns how long that took.
func (f loginFleet) wantOpen(when string, want bool) time.Duration {
	f.t.Helper()
	start := time.Now()
	for f.isOpen() != want {
		if time.Sleep(10 * time.Millisecond); time.Since(start) > time.Second {
			f.t.Fatalf("%s: open: %v", when, !want)
		}
	}
	took := time.Since(start)
	if !f.laptop.Ping(nodetest.Inner, time.Second) {
		f.t.Fatalf("%s: the device has no session", when)
	}
	return took
}

func (f loginFleet) staysLocked(when string) {
	f.t.Helper()
	time.Sleep(time.Second)
	if f.isOpen() || f.server.Ping(f.laptop.Inner, 50*time.Millisecond) {
		f.t.Fatalf("%s: the device is not locked", when)
	}
}

func (f loginFleet) asAnna(at *nodetest.Gateway) context.Context {
	return api.WithCaller(f.t.Context(), annaAt(f.t, at).Caller)
}

// unlock logs in for the laptop, and returns the end of the login.
func (f loginFleet) unlock(at *nodetest.Gateway) time.Time {
	f.t.Helper()
	anna, start := f.asAnna(at), time.Now()
	until := *succeeds(at.LogInDevice(anna, "d1")).Until
	f.wantOpen("after a login", true)
	if took := time.Since(start); took > time.Second {
		f.t.Errorf("opened after %v", took)
	} else {
		f.t.Logf("opened after %v", took)
	}
	return until
}

func (f loginFleet) wantEnd(until time.Time) {
	f.t.Helper()
	time.Sleep(time.Until(until) - 100*time.Millisecond)
	if !f.isOpen() {
		f.t.Fatal("closed before the login has ended")
	}
	time.Sleep(time.Until(until))
	f.t.Logf("closed after %v", f.wantOpen("at the end of the login", false))
	f.staysLocked("after the end of the login")
}

// other returns a gateway that does not serve the laptop.
func (f loginFleet) other() *nodetest.Gateway {
	owner := f.laptop.At(f.t, f.gateways...)
	return f.gateways[slices.IndexFunc(f.gateways, func(g *nodetest.Gateway) bool { return g != owner })]
}

// failOver kills the gateway that serves the laptop, and waits until both devices are served again.
func (f loginFleet) failOver() {
	f.t.Helper()
	owner := f.laptop.At(f.t, f.gateways...)
	owner.Kill()
	f.gateways = slices.DeleteFunc(f.gateways, func(g *nodetest.Gateway) bool { return g == owner })
	f.Wait("the failover", 10*time.Second, func() bool {
		return f.laptop.Ping(nodetest.Inner, 50*time.Millisecond) && f.server.Ping(nodetest.Inner, 50*time.Millisecond)
	})
}

func TestDeviceLogin(t *testing.T) {
	t.Parallel()
	withLoginFleet(t, "opens and closes within a second, across failovers", 3, "tag:laptop", func(f loginFleet) {
		f.wantEnd(f.unlock(f.other()))

		until := f.unlock(f.laptop.At(f.t, f.gateways...))
		f.failOver()
		f.wantOpen("after the gateway that stored the login has failed", true)
		f.wantEnd(until)

		f.failOver()
		f.staysLocked("after a failover")
		f.unlock(f.gateways[0])
	})

	withLoginFleet(t, "needs the owner's explicit and recent request", 1, "group:staff", func(f loginFleet) {
		g, admin := f.gateways[0], f.t.Context()
		page := g.Addr.String() + ":tcp/7443"
		if v := succeeds(g.TestRules(admin, api.RuleTest{From: "d1", To: page})); !v.Allowed {
			f.t.Errorf("the page is closed: %+v", v)
		}
		if v := succeeds(g.TestRules(admin, api.RuleTest{From: "d2", To: page})); v.Allowed {
			f.t.Errorf("the page is open to other devices: %+v", v)
		}
		rows := fmt.Sprint(succeeds(g.ListAccess(admin, api.AccessQuery{From: "d1"})))
		if !strings.Contains(rows, "between devices but blocked until") || !strings.Contains(rows, "may always reach the web page") {
			f.t.Errorf("the access table of a locked device: %s", rows)
		}
		anna := f.asAnna(g)
		f.staysLocked("after a login to the page")

		succeeds(g.AddUser(admin, api.NewUser{Name: "ben", Role: api.RoleAdmin, Password: "korrekt pferd"}))
		ben := succeeds(g.Login(admin, api.Credentials{Name: "ben", Password: "korrekt pferd"}))
		wantRefused := func(ctx context.Context, says string) {
			f.t.Helper()
			if _, err := g.LogInDevice(ctx, "d1"); !refused(err, says) {
				f.t.Errorf("got %v, want %q", err, says)
			}
		}
		wantRefused(api.WithCaller(admin, ben.Caller), "no device of yours")
		g.Skew(6 * time.Minute)
		wantRefused(anna, "from the last 5 minutes")
		g.Skew(0)
		succeeds(g.ChangeSettings(admin, map[string]string{cluster.SettingTOTPRoles: api.RoleUser}))
		wantRefused(f.asAnna(g), "requires one-time codes")
		f.staysLocked("after refused requests")
	})

	withLoginFleet(t, "locks a new device from its first packet", 1, "tag:laptop", func(f loginFleet) {
		g := f.gateways[0]
		f.Enrol(g, "d3") // the filter is updated, and then not for a while
		synctest.Wait()
		private, e := f.Enrol(g, "d4")
		f.ok(errorOf(g.SetDetails(f.t.Context(), api.DetailChange{Devices: []string{"d4"}, Tag: []string{"laptop"}})))
		d := f.Connect(4, private, e, g)
		if d.Ping(f.server.Inner, time.Second) || !d.Ping(nodetest.Inner, time.Second) {
			f.t.Error("the device is not locked, or has no session")
		}
	})

	withLoginFleet(t, "is revoked", 2, "tag:laptop", func(f loginFleet) {
		g, admin := f.other(), f.t.Context()
		f.changeRules(g, api.RuleChange{Add: []api.NewRule{{From: "d1", To: "d2:22", Expect: api.Allow}}}) // holds while locked
		f.unlock(g)
		f.ok(g.LogOutDevice(f.asAnna(g), "d1"))
		f.wantOpen("locked by the owner", false)

		f.unlock(g)
		f.ok(g.RevokeLogin(admin, succeeds(g.ShowDevice(admin, "d1")).Login.ID))
		f.wantOpen("revoked by an administrator", false)

		f.unlock(g)
		for _, disabled := range []bool{true, false} {
			succeeds(g.ChangeUser(admin, "anna", api.UserChange{Disabled: &disabled}))
			time.Sleep(time.Second)
		}
		if d := succeeds(g.ShowDevice(admin, "d1")); !d.Enabled || d.Login.Until != nil {
			f.t.Errorf("after the owner was disabled and enabled: %+v, %+v", d, d.Login)
		}
	})

	withLoginFleet(t, "cannot be evaded by an operator", 1, "tag:laptop", func(f loginFleet) {
		g, admin := f.gateways[0], f.t.Context()
		operator := api.WithCaller(admin, api.Caller{Name: "olga", Role: api.RoleOperator})
		change := func(ctx context.Context, c api.DetailChange) error {
			c.Devices = []string{"d1"}
			return errorOf(g.SetDetails(ctx, c))
		}
		for _, c := range []api.DetailChange{
			{Untag: []string{"laptop"}},
			{Details: api.Details{Tags: []string{"other"}}},
			{Details: api.Details{Owner: new("")}},
			{Details: api.Details{Owner: new(strings.Repeat("0", 32) + " olga")}},
		} {
			if e, ok := errors.AsType[*api.Error](change(operator, c)); !ok || e.Code != api.Forbidden {
				f.t.Errorf("%+v: %v", c, e)
			}
		}
		f.ok(change(operator, api.DetailChange{Tag: []string{"other"}}))
		f.unlock(g)
		f.ok(change(admin, api.DetailChange{Details: api.Details{Owner: new("")}}))
		f.wantOpen("without an owner", false)
		if _, err := g.RequireLogin(admin, api.LoginRequirementChange{Devices: "tag:other", Lifetime: 60}); !refused(err, "without an owner") {
			f.t.Errorf("a requirement that nobody can meet: %v", err)
		}
		succeeds(g.RequireLogin(admin, api.LoginRequirementChange{Devices: "tag:laptop"}))
		f.wantOpen("after the requirement was removed", true)
	})

	withLoginFleet(t, "ends with the eviction of its gateway", 2, "tag:laptop", func(f loginFleet) {
		owner, evicted := f.laptop.At(f.t, f.gateways...), f.other()
		f.unlock(evicted)
		succeeds(owner.EvictGateway(f.t.Context(), evicted.Name, api.EvictOptions{}))
		_ = evicted.Failure(time.Minute)
		f.Wait("the server is served", 30*time.Second, func() bool { return f.server.Ping(nodetest.Inner, 50*time.Millisecond) })
		if d := succeeds(owner.ShowDevice(f.t.Context(), "d1")); d.Login.Until != nil {
			f.t.Errorf("%+v", d.Login)
		}
		f.wantOpen("after the eviction", false)
	})
}

// loggedIn reports at which gateways a device is unlocked.
func (c *company) loggedIn(device string) (gateways string) {
	for _, g := range c.gateways {
		if succeeds(g.ShowDevice(c.t.Context(), device)).Login.Until != nil {
			gateways += g.Name
		}
	}
	return gateways
}

func (c *company) requireLogin(device string, lifetime time.Duration) {
	c.must(errorOf(c.gateways[0].SetDetails(c.t.Context(), api.DetailChange{Devices: []string{device}, Tag: []string{"pc"}})))
	succeeds(c.gateways[0].RequireLogin(c.t.Context(), api.LoginRequirementChange{Devices: "tag:pc", Lifetime: int(lifetime.Seconds()), Force: true}))
}

func TestDeviceLoginWithLDAP(t *testing.T) {
	testenv.SkipUnlessLong(t, "needs an LDAP server")
	t.Parallel()
	s := directorytest.OpenLDAP(t)
	withCompany(t, 2, api.Directory{LDAP: &s.Settings}, func(c *company) {
		c.ownLaptops(c.logInAll("oscar", "ursula"))
		logins := c.logInAll("oscar", "ursula")
		for _, l := range logins {
			c.requireLogin(l.Name+".pc", 10*time.Minute)
			succeeds(c.gateways[0].LogInDevice(api.WithCaller(c.t.Context(), l.Caller), l.Name+".pc"))
		}
		want := func(when, oscar, ursula string) {
			c.t.Helper()
			if o, u := c.loggedIn("oscar.pc"), c.loggedIn("ursula.pc"); o != oscar || u != ursula {
				c.t.Errorf("%s: oscar is logged in at %q, ursula at %q", when, o, u)
			}
		}
		s.Disable(c.t, "oscar")
		c.nextRound()
		want("oscar is disabled", "", "ab")
		s.Stop()
		c.nextRound()
		want("the directory is down", "", "ab")
		c.nextRound()
		want("the login has ended", "", "")
		_, err := c.logIn("ursula", directorytest.Password)
		c.wantRefusal(err, api.Unavailable, "the LDAP server cannot be reached")
		_, err = c.gateways[0].LogInDevice(api.WithCaller(c.t.Context(), logins[1].Caller), "ursula.pc")
		c.wantRefusal(err, api.Unauthenticated, "from the last 5 minutes")
	})
}

func TestDeviceLoginWithOpenID(t *testing.T) {
	testenv.SkipUnlessLong(t, "needs an OpenID provider")
	t.Parallel()
	p := directorytest.OpenID(t, pageOrigin)
	withCompany(t, 1, api.Directory{OIDC: &p.Settings}, func(c *company) {
		g := c.gateways[0]
		logIn := func(maxAge string) api.NewLogin {
			start := succeeds(g.BeginOpenID(c.browser))
			if got := succeeds(url.Parse(start.URL)).Query().Get("max_age"); got != maxAge {
				c.t.Errorf("max_age is %q, want %q", got, maxAge)
			}
			return succeeds(g.FinishOpenID(c.browser, p.Visit(c.t, start, "ursula")))
		}
		_, e := addOwnDevice(c.t, g, logIn(""), "pc")
		c.requireLogin(e.Device.Name, time.Hour)
		succeeds(g.LogInDevice(api.WithCaller(c.t.Context(), logIn("60").Caller), e.Device.Name))
		if c.nextRound(); c.loggedIn(e.Device.Name) != "a" {
			c.t.Error("the recheck has locked the device")
		}
	})
}

func TestOldLoginAddsNoDevice(t *testing.T) {
	t.Parallel()
	withLoginFleet(t, "that would need no login", 1, "tag:laptop", func(f loginFleet) {
		g := f.gateways[0]
		old := f.asAnna(g)
		g.Skew(6 * time.Minute)
		_, err := g.AddOwnDevice(old, api.NewOwnDevice{Name: "thief", PublicKey: newPublicKey()})
		if !refused(err, "from the last 5 minutes") || !succeeds(g.ListOwnDevices(old)).LogInToAdd {
			f.t.Errorf("with an old login: %v", err)
		}
		succeeds(g.AddOwnDevice(f.asAnna(g), api.NewOwnDevice{Name: "phone", PublicKey: newPublicKey()}))
		succeeds(g.RequireLogin(f.t.Context(), api.LoginRequirementChange{Devices: "tag:laptop"}))
		succeeds(g.AddOwnDevice(old, api.NewOwnDevice{Name: "tablet", PublicKey: newPublicKey()}))
	})
}
