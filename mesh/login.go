package mesh

import (
	"context"
	"crypto/ed25519"
	"fmt"
	"net/netip"
	"time"
	"unicode/utf8"

	"gatemesh/internal/gateway"
)

// In a login, a newcomer sends an administrator's name and password to a member and receives a join token. A man in the
// middle could read the password, so the newcomer must know the member's key beforehand.

const (
	maxUser      = 64
	maxPassword  = 256
	maxCode      = 32
	maxGrant     = 16 << 10
	grantLimit   = maxGrant + 1<<10
	loginTimeout = 25 * time.Second // time allowed for the member to check the password
)

// LoginConfig configures Login.
type LoginConfig struct {
	Key            ed25519.PrivateKey // this gateway's private key
	Member         gateway.ID         // the expected member; nothing is sent to any other gateway
	Name, Version  string
	User, Password string  // at most 64 and 256 bytes
	Code           string  // the user's one-time code or a recovery code, at most 32 bytes; "": none
	Network        Network // nil means System
}

// loginBody is the body of kindLogin.
type loginBody struct {
	ProtoMin uint   `cbor:"1,keyasint"`
	ProtoMax uint   `cbor:"2,keyasint"`
	Name     string `cbor:"3,keyasint,omitempty"`
	Version  string `cbor:"4,keyasint,omitempty"`
	User     string `cbor:"5,keyasint"`
	Password string `cbor:"6,keyasint"`
	Code     string `cbor:"7,keyasint,omitempty"`
}

// grantBody is the body of kindGrant.
type grantBody struct {
	Data []byte `cbor:"1,keyasint"`
}

func parseLoginBody(body []byte) (loginBody, error) {
	var l loginBody
	if err := decode(body, &l); err != nil {
		return loginBody{}, err
	}
	if len(l.Name) > maxNameLen || len(l.Version) > maxNameLen ||
		len(l.User) > maxUser || len(l.Password) > maxPassword ||
		len(l.Code) > maxCode || l.ProtoMin > l.ProtoMax {
		return loginBody{}, fmt.Errorf("%w: login out of bounds", errFrame)
	}
	return l, nil
}

func parseGrantBody(body []byte) (grantBody, error) {
	var g grantBody
	if err := decode(body, &g); err != nil {
		return grantBody{}, err
	}
	if len(g.Data) > maxGrant {
		return grantBody{}, fmt.Errorf("%w: grant out of bounds", errFrame)
	}
	return g, nil
}

// Login logs in at the member at addr and returns the result of the member's Config.Login. Errors are
// *WrongGatewayError, ErrNotMember if that gateway accepts no logins, ErrIDTaken, *RefusedError, and wrapped network
// errors.
func Login(ctx context.Context, cfg LoginConfig, addr netip.AddrPort) ([]byte, error) {
	if len(cfg.User) > maxUser || len(cfg.Password) > maxPassword || len(cfg.Code) > maxCode ||
		!utf8.ValidString(cfg.User+cfg.Password+cfg.Code) {
		return nil, fmt.Errorf("log in: name, password and code must be UTF-8 of at most %d, %d and %d bytes",
			maxUser, maxPassword, maxCode)
	}
	var grant []byte
	err := withTLS(ctx, cfg.Key, cfg.Network, addr, protoLogin, func(w *wire, _ identity) error {
		if gateway.IDOf(w.key) != cfg.Member {
			return &WrongGatewayError{Want: cfg.Member, Got: gateway.IDOf(w.key)}
		}
		err := w.write(joinFrameTimeout, encode(kindLogin, loginBody{
			ProtoMin: protoMin,
			ProtoMax: protoMax,
			Name:     clip(cfg.Name),
			Version:  clip(cfg.Version),
			User:     cfg.User,
			Password: cfg.Password,
			Code:     cfg.Code,
		}))
		if err != nil {
			return fmt.Errorf("send login: %w", err)
		}
		body, err := w.expect(kindGrant, grantLimit)
		if err != nil {
			return trustRefusal(err)
		}
		g, err := parseGrantBody(body)
		grant = g.Data
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("log in at %s: %w", addr, err)
	}
	return grant, nil
}

// serveLogin serves a newcomer's login. The limits for unauthenticated connections still apply while the password is
// checked.
func (m *Mesh) serveLogin(ctx context.Context, s *unauthenticatedConn, w *wire) error {
	body, err := w.readFirst(kindLogin)
	if err != nil {
		return err
	}
	l, err := parseLoginBody(body)
	switch {
	case err != nil:
		return err
	case l.ProtoMin > protoMax || l.ProtoMax < protoMin:
		w.refuse(refusedVersion, "")
		return nil
	case m.cfg.Login == nil:
		w.refuse(refusedNobody, "")
		return nil
	}
	limited, cancel := context.WithTimeout(ctx, loginTimeout)
	defer cancel()
	newcomer := Newcomer{Key: w.key, Name: l.Name, Version: l.Version, Addr: s.from}
	grant, err := m.cfg.Login(limited, newcomer, l.User, l.Password, l.Code)
	if err != nil {
		w.refuseFor(err)
		return fmt.Errorf("check login: %w", err)
	}
	if err := w.write(joinFrameTimeout, encode(kindGrant, grantBody{grant})); err != nil {
		return fmt.Errorf("send grant: %w", err)
	}
	w.finish()
	return nil
}
