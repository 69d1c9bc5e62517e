package members

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/fault"
	"gatemesh/internal/testenv"
	"gatemesh/mesh"
	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
)

// flaky is a network in which a number of dials succeed.
type flaky struct {
	mesh.Network
	dials int
}

func (f *flaky) Dial(ctx context.Context, to netip.AddrPort) (net.Conn, error) {
	if f.dials--; f.dials < 0 {
		return nil, syscall.ENETUNREACH
	}
	return f.Network.Dial(ctx, to)
}

// If a login is interrupted at any point, the same command completes the join. It asks for no password once it has a
// token.
func TestLoginIsInterrupted(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx := context.Background()
		w := nodetest.New(t, 1)
		a := w.Gateway(1, "a")
		a.Start()
		w.WaitReady(15*time.Second, a)
		if _, err := a.API().Accounts.AddUser(ctx, api.NewUser{Name: "anna", Role: api.RoleAdmin, Password: "korrekt pferd"}); err != nil {
			t.Fatal(err)
		}
		x := w.Gateway(2, "x")
		for dials := range 3 {
			p := &nodetest.Person{User: "anna", Password: "korrekt pferd"}
			x.Start(func(c *node.Config) {
				c.Key, c.Join, c.Login = nil, a.Addr.String(), p.Login()
				c.Network = &flaky{c.Network, dials}
			})
			if dials < 2 { // the fingerprint, the password
				if err := x.Ended(time.Minute); err == nil || p.Typed != dials {
					t.Errorf("%d dials: %v, %d passwords", dials, err, p.Typed)
				}
				continue
			}
			time.Sleep(5 * time.Second)
			x.Stop()
			if p.Typed != 1 {
				t.Errorf("%d passwords", p.Typed)
			}
		}
		p := &nodetest.Person{User: "anna"}
		nodetest.JoinByLogin(x, a, p)
		w.WaitReady(15*time.Second, a, x)
		if p.Typed != 0 || p.Shown != "" {
			t.Errorf("asked again: %+v", p)
		}
		if tokens, err := a.API().Trust.ListTokens(ctx); err != nil || len(tokens) != 1 {
			t.Errorf("%+v, %v", tokens, err)
		}
	})
}

func TestJoinByLogin(t *testing.T) {
	testenv.SkipUnlessLong(t, "a slower variant of TestLoginIsInterrupted and TestJoinNeedsOneTimeCode")
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx := context.Background()
		w := nodetest.New(t, 1)
		a, b := w.Gateway(1, "a"), w.Gateway(2, "b")
		a.Start()
		b.Start()
		w.WaitReady(15*time.Second, a, b)
		for _, name := range []string{"anna", "bob"} {
			if _, err := a.API().Accounts.AddUser(ctx, api.NewUser{Name: name, Role: api.RoleAdmin, Password: "korrekt pferd " + name}); err != nil {
				t.Fatal(err)
			}
		}
		if _, err := a.API().Accounts.AddUser(ctx, api.NewUser{Name: "anna", Role: api.RoleAdmin, Password: "korrekt pferd"}); !nodetest.Refused(err,
			`user "anna" exists`) {
			t.Errorf("twice: %v", err)
		}
		if _, err := a.API().Accounts.AddUser(ctx, api.NewUser{Name: "carl", Role: api.RoleAdmin, Password: "kurz"}); !nodetest.Refused(err, "the password is too short") {
			t.Errorf("short: %v", err)
		}
		time.Sleep(time.Second)

		x := w.Gateway(3, "x")
		try := func(at *nodetest.Gateway, user, password string) error {
			nodetest.JoinByLogin(x, at, &nodetest.Person{User: user, Password: password})
			return x.Ended(time.Minute)
		}
		says := func(err error, part string) bool {
			var hint *fault.Error
			return errors.As(err, &hint) && strings.Contains(err.Error(), part) && hint.Hint != ""
		}
		careful := &nodetest.Person{User: "anna", Password: "korrekt pferd anna", Distrusts: true}
		nodetest.JoinByLogin(x, a, careful)
		if err := x.Ended(time.Minute); !errors.Is(err, nodetest.ErrDistrust) || careful.Typed != 0 {
			t.Errorf("distrust: %v, %d passwords typed", err, careful.Typed)
		}
		if s, err := a.Status(ctx); err != nil || careful.Shown != s.ID {
			t.Errorf("shown %s, it is %s", careful.Shown, s.ID)
		}

		wrong := "the gateway at " + a.Addr.String() + ":7946 refuses: wrong user name or password"
		for range 3 {
			if err := try(a, "anna", "falsch"); !says(err, wrong) {
				t.Errorf("wrong: %v", err)
			}
		}
		if err := try(a, "anna", "korrekt pferd anna"); !says(err, "too many wrong passwords came from your address; it is locked for another 10 minutes") {
			t.Errorf("locked: %v", err)
		}
		if lines := w.Logged("login of a new gateway refused"); lines != 1 {
			t.Errorf("%d lines are logged", lines)
		}
		y := w.Gateway(4, "y") // what comes from elsewhere locks nobody here
		nodetest.JoinByLogin(y, a, &nodetest.Person{User: "anna", Password: "falsch"})
		if err := y.Ended(time.Minute); !says(err, wrong) {
			t.Errorf("from elsewhere: %v", err)
		}
		for range 3 { // nobody is treated as somebody is
			if err := try(a, "nobody", "falsch"); !says(err, wrong) {
				t.Errorf("nobody: %v", err)
			}
		}
		if err := try(a, "nobody", "falsch"); !says(err, "locked") {
			t.Errorf("nobody: %v", err)
		}
		if err := try(b, "anna", "falsch"); !says(err, "wrong user name or password") {
			t.Errorf("at another gateway: %v", err)
		}

		nodetest.JoinByLogin(x, a, &nodetest.Person{User: "bob", Password: "korrekt pferd bob"})
		w.WaitReady(15*time.Second, a, b, x)
		tokens, err := b.API().Trust.ListTokens(ctx)
		if err != nil || len(tokens) != 1 || tokens[0].State != api.TokenUsed || tokens[0].Label != "login of bob" {
			t.Errorf("%+v, %v", tokens, err)
		}
		records, err := a.API().Audit.ListAudit(ctx, api.AuditQuery{})
		by := ""
		for _, r := range records {
			if r.Action == "add" && strings.HasPrefix(r.Object, "join token ") {
				by = r.Actor + " " + r.Source
			}
			for _, c := range r.Changes {
				if strings.Contains(c.After, "argon") {
					t.Errorf("%+v", r)
				}
			}
		}
		if err != nil || by != "bob login from "+x.Addr.String() {
			t.Errorf("audit: %q, %v", by, err)
		}
		// After the join the same command starts it, and asks nothing.
		x.Stop()
		idle := &nodetest.Person{User: "bob"}
		nodetest.JoinByLogin(x, a, idle)
		w.WaitReady(15*time.Second, a, b, x)
		if idle.Typed != 0 || idle.Shown != "" {
			t.Errorf("%+v", idle)
		}

		time.Sleep(10 * time.Minute)
		nodetest.JoinByLogin(y, a, &nodetest.Person{User: "anna", Password: "korrekt pferd anna"})
		w.WaitReady(15*time.Second, a, b, x, y)
		if err := a.API().Accounts.RemoveUser(ctx, "anna"); err != nil {
			t.Error(err)
		}
		if err := a.API().Accounts.RemoveUser(ctx, "anna"); !nodetest.Refused(err, "no user is called") {
			t.Errorf("removed twice: %v", err)
		}
	})
}
