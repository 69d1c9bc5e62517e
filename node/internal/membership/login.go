package membership

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"net/netip"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/fault"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/membership/datadir"
)

// boundTokenTTL is the lifetime of a token that only one gateway can use: the result of a login or an adoption.
const boundTokenTTL = 10 * time.Minute

// needsCode is the refusal reason that makes a newcomer prompt for a one-time code and log in again.
const needsCode = "the user needs a one-time code"

// AcceptLogin implements [mesh.Config.Login]: it returns a join token for a newcomer that has an administrator's
// password.
func (m *Manager) AcceptLogin(ctx context.Context, c mesh.Newcomer, user, password, code string) ([]byte, error) {
	ctx, sameEpoch := m.store.PinEpoch(ctx)
	from := c.Addr.Addr()
	parent, err := m.cfg.Authorize(ctx, from,
		api.Credentials{Name: user, Password: password, Code: code}, func() error {
			if IsIDTaken(m.store, gateway.IDOf(c.Key)) {
				return mesh.ErrIDTaken
			}
			_, err := m.checkJoinRules(ctx, c)
			return err
		})
	if errors.Is(err, mesh.ErrIDTaken) {
		return nil, err
	}
	if err != nil {
		// The user's name is not logged, because it may be a password that was typed at the wrong prompt.
		m.unauthenticated.Warn("login of a new gateway refused", "from", c.Addr, "gateway", c.Name, "err", err)
		return nil, loginRefusal(err, code)
	}
	log := m.log.With("from", c.Addr, "gateway", c.Name, "user", user)
	ctx = cluster.WithActor(ctx, cluster.Actor{Name: user, Source: "login from " + from.String()})
	token, err := m.issueTokenFor(ctx, c.Key, from, parent, "login of "+user)
	if err == nil {
		err = sameEpoch()
	}
	if err != nil {
		log.Error("cannot create the token for a login", "err", err)
		return nil, &mesh.RefusedError{Reason: "cannot create a join token", Hint: "the log of that gateway says why"}
	}
	log.Info("login accepted")
	return []byte(token.Secret.String()), nil
}

// loginRefusal returns what a newcomer may learn about an error of Config.Authorize. code is the one-time code that it
// has sent.
func loginRefusal(err error, code string) *mesh.RefusedError {
	if refused, ok := errors.AsType[*mesh.RefusedError](err); ok {
		return refused
	}
	known, ok := errors.AsType[*fault.Error](err)
	switch {
	case !ok || known.Code == fault.Unavailable: // the state of the disk or the memory is not for a newcomer
		return &mesh.RefusedError{
			Reason: "the login could not be checked", Hint: "try again in a minute; the log of that gateway says why",
		}
	case known.Code == fault.NeedsCode && code == "":
		return &mesh.RefusedError{
			Reason: needsCode, Hint: "give the code, or use a join token: `gatemesh token create` [at a member]",
		}
	}
	return &mesh.RefusedError{Reason: known.Message, Hint: known.Hint}
}

// Login holds the prompts with which a newcomer asks its operator for credentials. The functions are called at most
// once, in this order.
type Login struct {
	User string
	// Trust returns an error if the member's fingerprint is not trusted. The password is sent only after Trust has
	// succeeded.
	Trust    func(where netip.AddrPort, fingerprint string) error
	Password func() (string, error)
	Code     func() (string, error) // only called if the user has one-time codes; may be nil
}

// loginForToken logs in at a member and stores the resulting join token in m.cfg.Token. A token from an earlier start
// is reused while it is valid. If the token is for a new key, loginForToken returns ErrNewID.
func (m *Manager) loginForToken(ctx context.Context) error {
	if m.cfg.Login == nil || (m.cfg.Token != nil && m.cfg.Now().Before(m.cfg.Token.expires())) {
		return nil
	}
	member, err := m.firstToAnswer(ctx, nil, m.cfg.Join)
	if err != nil {
		return err
	}
	if err := m.cfg.Login.Trust(member.addr, member.id.String()); err != nil {
		return err
	}
	c := api.Credentials{Name: m.cfg.Login.User}
	if c.Password, err = m.cfg.Login.Password(); err != nil {
		return err
	}
	identity := m.cfg.Identity
	try := func() (err error) {
		m.cfg.Token, err = m.login(ctx, identity, member, c)
		return err
	}
	draw := func() (err error) {
		if !m.cfg.Dir.State().Member.IsZero() {
			return fault.Hintf("start with an empty data directory", "%w", mesh.ErrIDTaken)
		}
		identity, err = datadir.ReplaceIdentity(m.cfg.Data)
		return err
	}
	err = untilIDIsFree(try, draw)
	refused, ok := errors.AsType[*fault.Error](err)
	if ok && refused.Code == fault.NeedsCode && m.cfg.Login.Code != nil {
		if c.Code, err = m.cfg.Login.Code(); err != nil {
			return err
		}
		err = untilIDIsFree(try, draw)
	}
	if err != nil {
		return err
	}
	if err := m.recordJoin(m.partialCluster()); err != nil {
		return err
	}
	if !identity.Equal(m.cfg.Identity) {
		return ErrNewID // the next start resumes the join with the token
	}
	return nil
}

// login exchanges an administrator's password for a join token that admits identity. The password is sent only to the
// gateway with the member's ID.
func (m *Manager) login(
	ctx context.Context, identity ed25519.PrivateKey, member joinTarget, c api.Credentials,
) (*JoinToken, error) {
	text, err := mesh.Login(ctx, mesh.LoginConfig{
		Key:      identity,
		Member:   member.id,
		Name:     m.Self().Name,
		Version:  m.cfg.Version,
		Network:  m.cfg.Network,
		User:     c.Name,
		Password: c.Password,
		Code:     c.Code,
	}, member.addr)
	if err != nil {
		return nil, explainRefusal(member.addr, err, nil)
	}
	token, err := ParseJoinToken(string(text))
	if err != nil {
		return nil, fmt.Errorf("answer to the login: %w", err)
	}
	return &token, nil
}
