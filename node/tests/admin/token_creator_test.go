package admin

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/internal/membership"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/agent/control"
)

func TestJoinTokensEndWithTheirMaker(t *testing.T) {
	t.Parallel()
	nodetest.WithAnna(t, func(t *testing.T, w *nodetest.World, a, b *nodetest.Gateway, l api.NewLogin) {
		ctx := t.Context()
		create := func(at *nodetest.Gateway, by api.Caller, label string) {
			nodetest.Must(at.CreateToken(api.WithCaller(ctx, by), api.NewToken{Label: label, Host: "10.0.0.0/8"}))
		}
		program := nodetest.Must(a.CreateAPIToken(api.WithCaller(ctx, l.Caller), api.NewAPIToken{Name: "ci", Role: api.RoleAdmin}))
		create(a, l.Caller, "by login")
		create(a, nodetest.Must(a.Authenticate(ctx, program.Secret)), "by API token")
		create(a, api.Caller{}, "socket")
		b.Disconnect()
		nodetest.Must(a.ChangeUser(ctx, "anna", api.UserChange{Disabled: new(true)}))
		create(b, l.Caller, "in a split")
		b.Reconnect()
		w.WaitReady(time.Minute, a, b)
		time.Sleep(2 * time.Second)
		nodetest.Must(a.ChangeUser(ctx, "anna", api.UserChange{Disabled: new(false)}))
		tokens := nodetest.Must(b.ListTokens(ctx))
		for _, token := range tokens {
			if (token.State == api.TokenRevoked) == (token.Label == "socket") || token.Host != "10.0.0.0/8" || len(tokens) != 4 {
				t.Errorf("one of %d: %+v", len(tokens), token)
			}
		}
	})
}

// handedOut holds the secrets of everything that one caller can create for others.
type handedOut struct {
	apiToken, invitation, invitedLogin string
	enrolKey                           control.EnrolKey
	joinToken                          membership.JoinToken
}

// handOut creates grants that add devices with the tag "admins".
func handOut(ctx context.Context, g *nodetest.Gateway, by api.Caller) (h handedOut) {
	by.Origin = "https://a"
	as, tags := api.WithCaller(ctx, by), []string{"admins"}
	invite := func(name string) string {
		link := nodetest.Must(g.CreateInvitation(as, api.NewInvitation{Device: name, Details: api.Details{Tags: tags}}))
		return strings.TrimPrefix(link.URL, "https://a/#/invite/")
	}
	h.apiToken = nodetest.Must(g.CreateAPIToken(as, api.NewAPIToken{Name: "child", Role: api.RoleAdmin})).Secret
	h.invitation, h.invitedLogin = invite("guest"), nodetest.Must(g.LoginWithCode(ctx, api.LinkCode{Code: invite("early")})).Token
	h.enrolKey = nodetest.NewEnrolKey(as, g, api.NewEnrolKey{Tags: tags})
	h.joinToken = nodetest.Must(membership.ParseJoinToken(nodetest.Must(g.CreateToken(as, api.NewToken{})).Secret))
	return h
}

// use returns, for each grant, whether it still does what only an administrator may do.
func (h handedOut) use(ctx context.Context, w *nodetest.World, g *nodetest.Gateway) map[string]bool {
	addsDevice := func(login string) bool {
		c, err := g.Authenticate(ctx, login)
		return err == nil && nodetest.ErrorOf(g.AddOwnDevice(api.WithCaller(ctx, c), api.NewOwnDevice{PublicKey: nodetest.NewPublicKey()})) == nil
	}
	program, _ := g.Authenticate(ctx, h.apiToken)
	guest, _ := g.LoginWithCode(ctx, api.LinkCode{Code: h.invitation})
	newcomer := w.Gateway(9, "newcomer")
	newcomer.Start(func(c *node.Config) { c.Key, c.Join, c.Token = nil, "", &h.joinToken })
	time.Sleep(5 * time.Second)
	joined := len(nodetest.Must(g.ListGateways(ctx))) == 3
	if !joined {
		_ = newcomer.Failure(time.Second)
	}
	return map[string]bool{
		"API token":         program.Role == api.RoleAdmin,
		"invitation":        addsDevice(guest.Token),
		"opened invitation": addsDevice(h.invitedLogin),
		"enrol key":         g.AnswerDevice(ctx, "", nodetest.EnrolRequest(h.enrolKey)).State == control.DeviceActive,
		"join token":        joined,
	}
}

func TestGrantsEndWithTheirParent(t *testing.T) {
	t.Parallel()
	role := func(role string) func(context.Context, *nodetest.Gateway) error {
		return func(ctx context.Context, g *nodetest.Gateway) error {
			return nodetest.ErrorOf(g.ChangeUser(ctx, "anna", api.UserChange{Role: &role}))
		}
	}
	for name, c := range map[string]struct {
		tokens int // API tokens between anna and the grants
		end    func(context.Context, *nodetest.Gateway) error
	}{
		"nothing":                 {2, nil},
		"demoted to user":         {0, role(api.RoleUser)},
		"demoted to operator":     {1, role(api.RoleOperator)},
		"removed":                 {1, func(ctx context.Context, g *nodetest.Gateway) error { return g.RemoveUser(ctx, "anna") }},
		"the first token revoked": {2, func(ctx context.Context, g *nodetest.Gateway) error { return g.RevokeAPIToken(ctx, "token0") }},
		"the token expired":       {1, func(context.Context, *nodetest.Gateway) error { time.Sleep(time.Minute); return nil }},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			nodetest.WithAnna(t, func(t *testing.T, w *nodetest.World, a, b *nodetest.Gateway, l api.NewLogin) {
				ctx, by := t.Context(), l.Caller
				nodetest.Must(a.ChangeSettings(ctx, map[string]string{"tag-roles": "admins=admin"}))
				for i := range c.tokens {
					token := nodetest.Must(a.CreateAPIToken(api.WithCaller(ctx, by), api.NewAPIToken{Name: fmt.Sprint("token", i), Role: api.RoleAdmin, TTL: 60}))
					by = nodetest.Must(a.Authenticate(ctx, token.Secret))
				}
				grants := handOut(ctx, a, by)
				if c.end != nil {
					nodetest.NoError(t, c.end(ctx, b))
				}
				time.Sleep(time.Second)
				if token := nodetest.Must(a.ListTokens(ctx))[0]; (token.State == api.TokenOpen) != (c.end == nil) {
					t.Errorf("the join token is listed as %s", token.State)
				}
				for grant, works := range grants.use(ctx, w, a) {
					if works != (c.end == nil) {
						t.Errorf("the %s works: %v", grant, works)
					}
				}
			})
		})
	}
}
