package membership

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/api"
)

// boundTokenTTL is the lifetime of a token that only one gateway can use: the result of a login or an adoption.
const boundTokenTTL = 10 * time.Minute

// needsCode is the refusal reason that makes a newcomer prompt for a one-time code and log in again.
const needsCode = "the user needs a one-time code"

// AcceptLogin implements [mesh.Config.Login]: it returns a join token for a newcomer that has an administrator's password.
func (m *Manager) AcceptLogin(ctx context.Context, c mesh.Newcomer, user, password, code string) ([]byte, error) {
	from := c.Addr.Addr()
	err := m.cfg.Authorize(ctx, from, api.Credentials{Name: user, Password: password, Code: code}, func() error {
		_, err := m.checkJoinRules(c)
		return err
	})
	if err != nil {
		m.unauthenticated.Warn("login of a new gateway refused", "from", c.Addr, "gateway", c.Name, "err", err) // the name may be a password
		return nil, loginRefusal(err, code)
	}
	log := m.log.With("from", c.Addr, "gateway", c.Name, "user", user)
	ctx = cluster.WithActor(ctx, cluster.Actor{Name: user, Source: "login from " + from.String()})
	token, err := m.issueTokenFor(ctx, c.Key, "login of "+user)
	if err != nil {
		log.Error("cannot create the token for a login", "err", err)
		return nil, &mesh.RefusedError{Reason: "cannot create a token", Hint: "the log of that gateway says why"}
	}
	log.Info("login accepted")
	return []byte(token.Secret.String()), nil
}

// loginRefusal returns what a newcomer may learn about an error of Config.Authorize. code is the one-time code that it has sent.
func loginRefusal(err error, code string) *mesh.RefusedError {
	if refused, ok := errors.AsType[*mesh.RefusedError](err); ok {
		return refused
	}
	known, ok := errors.AsType[*api.Error](err)
	switch {
	case !ok:
		return &mesh.RefusedError{Reason: "the login could not be checked", Hint: "try again in a minute; the log of that gateway says why"}
	case known.Code == api.NeedsCode && code == "":
		return &mesh.RefusedError{Reason: needsCode, Hint: "give the code, or use a token: `gatemesh token create`"}
	}
	return &mesh.RefusedError{Reason: known.Message, Hint: known.Hint}
}

// Login holds the prompts with which a newcomer asks its operator for credentials. The functions are called at most once, in
// this order.
type Login struct {
	User string
	// Trust returns an error if the member's fingerprint is not trusted. The password is sent only after Trust has succeeded.
	Trust    func(where netip.AddrPort, fingerprint string) error
	Password func() (string, error)
	Code     func() (string, error) // only called if the user has one-time codes; may be nil
}

// loginForToken logs in at a member and stores the resulting join token in m.cfg.Token. A token from an earlier start is reused
// while it is valid.
func (m *Manager) loginForToken(ctx context.Context) error {
	if m.cfg.Login == nil || (m.cfg.Token != nil && m.cfg.Now().Before(m.cfg.Token.expires())) {
		return nil
	}
	text, err := m.login(ctx, m.cfg.Join)
	if err != nil {
		return err
	}
	t, err := ParseJoinToken(text)
	if err != nil {
		return fmt.Errorf("answer to the login: %w", err)
	}
	m.cfg.Token = &t
	return m.recordJoin()
}

// login logs in at the member at the target address, and exchanges an administrator's password for a join token.
func (m *Manager) login(ctx context.Context, target string) (string, error) {
	at, member, err := m.firstToAnswer(ctx, target)
	if err != nil {
		return "", err
	}
	if err := m.cfg.Login.Trust(at, member.String()); err != nil {
		return "", err
	}
	password, err := m.cfg.Login.Password()
	if err != nil {
		return "", err
	}
	cfg := mesh.LoginConfig{
		Key: m.cfg.Identity, Member: member, Name: m.name, Version: m.cfg.Version, Network: m.cfg.Network,
		User: m.cfg.Login.User, Password: password,
	}
	token, err := mesh.Login(ctx, cfg, at)
	if refused := (*mesh.RefusedError)(nil); errors.As(err, &refused) && refused.Reason == needsCode && m.cfg.Login.Code != nil {
		if cfg.Code, err = m.cfg.Login.Code(); err != nil {
			return "", err
		}
		token, err = mesh.Login(ctx, cfg, at)
	}
	return string(token), loginError(at, err)
}

// firstToAnswer returns the first address of host[:port] at which a gateway answers, and its ID.
func (m *Manager) firstToAnswer(ctx context.Context, target string) (at netip.AddrPort, id gateway.ID, err error) {
	addrs, err := m.resolveList(ctx, target)
	if len(addrs) == 0 {
		return at, id, err
	}
	for _, at = range addrs {
		limited, cancel := context.WithTimeout(ctx, joinTimeout)
		id, err = mesh.Identify(limited, m.cfg.Identity, m.cfg.Network, at)
		cancel()
		if err == nil {
			return at, id, nil
		}
	}
	return at, id, api.Hintf("use the mesh address of a running gateway, TCP port "+mesh.DefaultListen[1:]+" by default",
		"no gateway answers at %s: %w", target, err)
}

// loginError adds a hint.
func loginError(at netip.AddrPort, err error) error {
	var refused *mesh.RefusedError
	var other *mesh.WrongGatewayError
	switch {
	case errors.As(err, &refused):
		return api.Hintf(refused.Hint, "log in at %s: %s", at, refused.Reason)
	case errors.As(err, &other):
		return api.Hintf("somebody may be intercepting the connection: investigate before you log in", "%w", err)
	}
	return err
}
