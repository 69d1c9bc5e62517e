package mesh

import (
	"context"
	"crypto/ed25519"
	"crypto/hmac"
	"crypto/sha256"
	"errors"
	"fmt"
	"net/netip"
	"time"

	"gatemesh/internal/gateway"
)

// joinState is the name of the state that a newcomer receives in full.
const joinState = "config"

const (
	joinFrameTimeout = 30 * time.Second // timeout for each frame
	acceptTimeout    = 10 * time.Second
)

// Errors of Join.
var (
	// ErrWrongKey means that the two sides do not know the same secret.
	ErrWrongKey = errors.New("the remote cluster has another key")
	// ErrWrongMember means that the remote gateway does not match Credential.Fingerprint. Nothing was sent to it.
	ErrWrongMember = errors.New("the gateway at that address is not the expected one")
	// ErrNotMember means that the remote gateway cannot admit other gateways. Config.Accept may return it.
	ErrNotMember = errors.New("that gateway cannot admit others")
	// ErrIDTaken means that the newcomer must ask again with another key. Config.Accept and Config.Login may return it.
	ErrIDTaken = errors.New("the newcomer's ID is too similar to a member's")
)

// AliveError means that a gateway in JoinConfig.Removed is running. Config.Accept may return it.
type AliveError struct {
	Name string // of that gateway; at most 256 bytes
}

// Error implements error.
func (e *AliveError) Error() string { return "gateway " + e.Name + " is alive" }

// trustRefusal converts a refusal into ErrIDTaken or an *AliveError, and returns other errors unchanged. A newcomer
// acts on these two errors, so the refusing gateway must have been authenticated.
func trustRefusal(err error) error {
	refused, ok := errors.AsType[*RefusedError](err)
	switch {
	case ok && refused.code == refusedIDTaken:
		return ErrIDTaken
	case ok && refused.code == refusedAlive:
		return &AliveError{Name: refused.text}
	}
	return err
}

// MaxRemoved is the maximum length of JoinConfig.Removed.
const MaxRemoved = 1024

// NotMemberError wraps ErrNotMember. It is returned if the remote gateway has proven the credential but cannot admit
// other gateways.
type NotMemberError struct{ ID gateway.ID }

// Error implements error.
func (e *NotMemberError) Error() string { return ErrNotMember.Error() }

// Unwrap returns ErrNotMember.
func (e *NotMemberError) Unwrap() error { return ErrNotMember }

// JoinConfig configures Join.
type JoinConfig struct {
	Key        ed25519.PrivateKey // this gateway's private key, which the member admits
	Credential Credential
	Name       string
	Version    string
	// the newest data format that this gateway understands; passed to the member's Config.Accept
	Format    int
	Ephemeral bool             // this gateway's data is not persistent; passed to the member's Config.Accept
	Now       func() time.Time // this gateway's clock, which the member compares with its own; nil means time.Now
	Network   Network          // nil means System
	// MayChangeKey says that this gateway can follow ErrIDTaken. It is passed to the member's Config.Accept.
	MayChangeKey bool
	// Removed lists the gateways whose removal would reach the cluster with this gateway's data. It is passed to the
	// member's Config.Accept.
	Removed []gateway.ID
	// Resumes names the cluster of which this gateway has a part of the data, after an interrupted join. It is passed to the
	// member's Config.Accept.
	Resumes string
	// Asking is called once a gateway has answered, and before the request is sent that may admit this gateway. If it
	// returns an error, Join fails with that error. It may be nil.
	Asking func(member gateway.ID) error
	// Accepted receives the result of the member's Config.Accept before any part of the state arrives. If it returns an
	// error, Join fails with that error. It may be nil.
	Accepted func(data []byte) error
	State    State // receives the member's complete "config" state
}

func (cfg JoinConfig) withDefaults() (_ JoinConfig, err error) {
	if cfg.Now == nil {
		cfg.Now = time.Now
	}
	cfg.Credential, err = cfg.Credential.withDefaults()
	return cfg, err
}

// joinHello is the body of kindProof that the newcomer sends.
type joinHello struct {
	ProtoMin uint   `cbor:"1,keyasint"`
	ProtoMax uint   `cbor:"2,keyasint"`
	Name     string `cbor:"3,keyasint,omitempty"`
	Version  string `cbor:"4,keyasint,omitempty"`
	Proof    []byte `cbor:"5,keyasint"`
	Kind     string `cbor:"6,keyasint,omitempty"` // the kind of the credential; "" means CredentialKey
	ID       []byte `cbor:"7,keyasint,omitempty"` // the ID of the credential
	Time     int64  `cbor:"8,keyasint,omitempty"` // the newcomer's clock in Unix milliseconds; 0 if not sent
	Format   int    `cbor:"9,keyasint,omitempty"`

	Ephemeral    bool         `cbor:"10,keyasint,omitempty"`
	MayChangeKey bool         `cbor:"11,keyasint,omitempty"`
	Removed      []gateway.ID `cbor:"12,keyasint,omitempty"`
	Resumes      string       `cbor:"13,keyasint,omitempty"`
}

// joinProof is the body of kindProof that the member sends.
type joinProof struct {
	Proof []byte `cbor:"1,keyasint"`
}

// acceptBody is the body of kindAccept.
type acceptBody struct {
	Data []byte `cbor:"1,keyasint,omitempty"`
}

func parseJoinHello(body []byte) (joinHello, error) {
	var h joinHello
	if err := decode(body, &h); err != nil {
		return joinHello{}, err
	}
	if len(h.Name) > maxNameLen || len(h.Version) > maxNameLen || len(h.Proof) != sha256.Size ||
		h.ProtoMin > h.ProtoMax || len(h.Kind) > maxNameLen || len(h.ID) > maxCredential ||
		len(h.Removed) > MaxRemoved || len(h.Resumes) > maxNameLen {
		return joinHello{}, fmt.Errorf("%w: proof out of bounds", errFrame)
	}
	return h, nil
}

func parseJoinProof(body []byte) (joinProof, error) {
	var p joinProof
	if err := decode(body, &p); err != nil {
		return joinProof{}, err
	}
	if len(p.Proof) != sha256.Size {
		return joinProof{}, fmt.Errorf("%w: proof out of bounds", errFrame)
	}
	return p, nil
}

func parseAcceptBody(body []byte) (acceptBody, error) {
	var w acceptBody
	if err := decode(body, &w); err != nil {
		return acceptBody{}, err
	}
	if len(w.Data) > maxAccept {
		return acceptBody{}, fmt.Errorf("%w: answer out of bounds", errFrame)
	}
	return w, nil
}

// Join asks the member at addr to admit this gateway. Both sides prove the credential, then the
// member's whole "config" is merged into cfg.State. Join returns the result of the member's
// Config.Accept and the local address of the connection.
//
// Errors are ErrWrongKey, ErrWrongMember, ErrNotMember, ErrIDTaken, *AliveError, *RefusedError, and wrapped errors of
// the network and of cfg.State. After an error the state may be incomplete; joining again completes it.
func Join(ctx context.Context, cfg JoinConfig, addr netip.AddrPort) (data []byte, local netip.Addr, err error) {
	if cfg, err = cfg.withDefaults(); err != nil {
		return nil, netip.Addr{}, err
	}
	err = withTLS(ctx, cfg.Key, cfg.Network, addr, protoJoin, func(w *wire, self identity) error {
		local = addrOf(w.raw.LocalAddr()).Addr()
		data, err = cfg.join(w, self)
		return err
	})
	if err != nil {
		return nil, local, fmt.Errorf("join at %s: %w", addr, err)
	}
	return data, local, nil
}

func (cfg JoinConfig) join(w *wire, self identity) (_ []byte, err error) {
	if !cfg.Credential.isExpected(w.key) {
		return nil, ErrWrongMember
	}
	if cfg.Asking != nil {
		if err := cfg.Asking(gateway.IDOf(w.key)); err != nil {
			return nil, err
		}
	}
	authenticated := cfg.Credential.Fingerprint != nil
	defer func() {
		var refused *RefusedError
		if errors.As(err, &refused) {
			refused.authenticated = authenticated
			refused.Final = authenticated && refused.code == refusedPolicy
		}
	}()
	if err := cfg.authenticate(w, self); err != nil {
		return nil, err
	}
	authenticated = true
	body, err := w.expect(kindAccept, joinLimit)
	if errors.Is(err, ErrNotMember) {
		return nil, &NotMemberError{gateway.IDOf(w.key)}
	}
	if err != nil {
		return nil, trustRefusal(err)
	}
	accepted, err := parseAcceptBody(body)
	if err != nil {
		return nil, err
	}
	if cfg.Accepted != nil {
		if err := cfg.Accepted(accepted.Data); err != nil {
			return nil, err
		}
	}
	if err := w.receive(cfg.State); err != nil {
		return nil, err
	}
	if err := w.write(joinFrameTimeout, encode(kindDone, nil)); err != nil {
		return nil, fmt.Errorf("confirm: %w", err)
	}
	w.finish()
	return accepted.Data, nil
}

// authenticate proves the credential to the member and verifies the member's proof.
func (cfg JoinConfig) authenticate(w *wire, self identity) error {
	c := cfg.Credential
	proof, err := c.prove(w, newcomerSide, self.public(), w.key)
	if err != nil {
		return err
	}
	expected, err := c.prove(w, memberSide, self.public(), w.key)
	if err != nil {
		return err
	}
	ours := joinHello{
		ProtoMin:     protoMin,
		ProtoMax:     protoMax,
		Name:         clip(cfg.Name),
		Version:      clip(cfg.Version),
		Proof:        proof,
		ID:           c.ID,
		Time:         cfg.Now().UnixMilli(),
		Format:       cfg.Format,
		Ephemeral:    cfg.Ephemeral,
		MayChangeKey: cfg.MayChangeKey,
		Removed:      cfg.Removed,
		Resumes:      clip(cfg.Resumes),
	}
	if c.Kind != CredentialKey {
		ours.Kind = c.Kind
	}
	if err := w.write(joinFrameTimeout, encode(kindProof, ours)); err != nil {
		return fmt.Errorf("send proof: %w", err)
	}
	body, err := w.expect(kindProof, helloLimit)
	if err != nil {
		return err
	}
	theirs, err := parseJoinProof(body)
	if err != nil {
		return err
	}
	if !hmac.Equal(theirs.Proof, expected) {
		return ErrWrongKey
	}
	return nil
}

// expect returns the body of the next frame of kind k. A refusal is returned as an error.
func (w *wire) expect(k kind, limit int) ([]byte, error) {
	for {
		got, body, err := w.read(limit, joinFrameTimeout)
		switch {
		case err != nil:
			return nil, fmt.Errorf("read answer: %w", err)
		case got == k:
			return body, nil
		case got == kindRefuse:
			err := parseRefusal(body)
			var refused *RefusedError
			if errors.As(err, &refused) && refused.code == refusedProof {
				return nil, ErrWrongKey
			}
			if errors.As(err, &refused) && refused.code == refusedNobody {
				return nil, ErrNotMember
			}
			return nil, err
		}
	}
}

// receive merges parts into s until the end of the state.
func (w *wire) receive(s State) error {
	for {
		k, body, err := w.read(joinLimit, joinFrameTimeout)
		if err != nil {
			return fmt.Errorf("read state: %w", err)
		}
		switch k {
		case kindPart:
			p, err := parsePart(body)
			if err != nil {
				return err
			}
			if s == nil {
				continue
			}
			if _, err := s.Merge(p.Data); err != nil {
				return fmt.Errorf("merge state: %w", err)
			}
		case kindEnd:
			return nil
		case kindRefuse:
			return parseRefusal(body)
		}
	}
}

// replyMargin is how much earlier the handler of a request times out than the requester does, so that the handler's
// answer still arrives in time.
const replyMargin = 5 * time.Second

// WrongGatewayError means that the gateway at an address does not have the expected key.
type WrongGatewayError struct{ Want, Got gateway.ID }

// Error implements error.
func (e *WrongGatewayError) Error() string {
	return fmt.Sprintf("the remote gateway has the fingerprint %s, not %s", e.Got, e.Want)
}

// Identify returns the ID of the gateway at addr, as proven by TLS. Nothing else is sent.
func Identify(
	ctx context.Context, key ed25519.PrivateKey, network Network, addr netip.AddrPort,
) (id gateway.ID, err error) {
	err = withTLS(ctx, key, network, addr, protoJoin, func(w *wire, _ identity) error {
		id = gateway.IDOf(w.key)
		return nil
	})
	if err != nil {
		return gateway.ID{}, fmt.Errorf("identify the gateway at %s: %w", addr, err)
	}
	return id, nil
}

// withTLS connects to the gateway at addr and calls the function talk. When ctx is done, the connection is closed and
// talk must return.
func withTLS(
	ctx context.Context, key ed25519.PrivateKey, network Network, addr netip.AddrPort, proto string,
	talk func(*wire, identity) error,
) error {
	if network == nil {
		network = System
	}
	self, err := newIdentity(key)
	if err != nil {
		return err
	}
	raw, err := network.Dial(ctx, addr)
	if err != nil {
		return err
	}
	defer raw.Close()
	release := context.AfterFunc(ctx, func() { raw.Close() })
	defer release()
	w, err := self.handshake(ctx, raw, true, proto)
	if err == nil {
		err = talk(w, self)
	}
	if err != nil && ctx.Err() != nil {
		return ctx.Err()
	}
	return err
}

// serveJoin serves a join on an accepted connection.
func (m *Mesh) serveJoin(ctx context.Context, s *unauthenticatedConn, w *wire) error {
	body, err := w.readFirst(kindProof)
	if err != nil {
		return err
	}
	theirs, err := parseJoinHello(body)
	if err != nil {
		return err
	}
	return m.answerJoin(ctx, w, theirs, s.from, s.authenticated)
}

// answerJoin verifies the credential of the newcomer at the address "from", and then calls the function "authenticated"
// and acceptNewcomer.
func (m *Mesh) answerJoin(
	ctx context.Context, w *wire, theirs joinHello, from netip.AddrPort, authenticated func(),
) error {
	if _, ok := commonVersion(theirs.ProtoMin, theirs.ProtoMax); !ok {
		w.refuse(refusedVersion, versionMismatch(theirs.ProtoMin, theirs.ProtoMax))
		return nil
	}
	if m.cfg.Secrets == nil {
		w.refuse(refusedNobody, "")
		return nil
	}
	c, err := Credential{Kind: theirs.Kind, ID: theirs.ID}.withDefaults()
	if err != nil {
		return err
	}
	secrets, err := m.cfg.Secrets(c.Kind, c.ID)
	if err != nil {
		m.limitedLog.Warn("join refused", "from", from, "name", theirs.Name, "kind", c.Kind, "err", err)
		w.refuseFor(err)
		return nil
	}
	c, ok, err := c.verify(w, secrets, theirs.Proof, w.key, m.self.public())
	if err != nil {
		return err
	}
	if !ok {
		m.limitedLog.Warn("join refused: another cluster key", "from", from, "name", theirs.Name, "kind", c.Kind)
		w.refuse(refusedProof, "")
		return nil
	}
	proof, err := c.prove(w, memberSide, w.key, m.self.public())
	if err != nil {
		return err
	}
	if err := w.write(joinFrameTimeout, encode(kindProof, joinProof{proof})); err != nil {
		return fmt.Errorf("send proof: %w", err)
	}
	authenticated()
	n := Newcomer{
		Key:          w.key,
		Name:         theirs.Name,
		Version:      theirs.Version,
		Addr:         from,
		Kind:         c.Kind,
		ID:           c.ID,
		Secret:       c.Secret,
		Format:       theirs.Format,
		Ephemeral:    theirs.Ephemeral,
		MayChangeKey: theirs.MayChangeKey,
		Removed:      theirs.Removed,
		Resumes:      theirs.Resumes,
	}
	if theirs.Time != 0 {
		n.Time = time.UnixMilli(theirs.Time).UTC()
	}
	return m.acceptNewcomer(ctx, w, n)
}

// acceptNewcomer admits a newcomer that has proven its credential, and sends it the state.
func (m *Mesh) acceptNewcomer(ctx context.Context, w *wire, n Newcomer) error {
	var data []byte
	err := ErrNotMember
	if m.cfg.Accept != nil {
		ctx, cancel := context.WithTimeout(ctx, acceptTimeout)
		data, err = m.cfg.Accept(ctx, n)
		cancel()
	}
	if err == nil && len(data) > maxAccept {
		err = errors.New("answer is too long")
	}
	switch {
	case errors.Is(err, ErrNotMember):
		w.refuse(refusedNobody, "")
		return nil
	case err != nil:
		w.refuseFor(err)
		return fmt.Errorf("admit %s: %w", gateway.IDOf(n.Key), err)
	}
	if n.Kind != CredentialMember { // a member that comes for a copy of the store keeps its addresses, too
		m.followJoin(ctx, addrOf(w.raw.LocalAddr()).Addr())
	}
	if err := w.write(joinFrameTimeout, encode(kindAccept, acceptBody{data})); err != nil {
		return fmt.Errorf("send answer: %w", err)
	}
	if s := m.cfg.States[joinState]; s != nil {
		for data, err := range s.Delta(nil) {
			if err != nil {
				w.refuse(refusedFailed, "cannot read the replicated state")
				return fmt.Errorf("read state: %w", err)
			}
			if m.cfg.Admit != nil { // an eviction since Accept may be in this state, with the new keys
				if err := m.cfg.Admit(n.Key, nil); errors.Is(err, ErrEvicted) || errors.Is(err, ErrSuspended) {
					w.refuse(refusedFailed, "no longer a member")
					return fmt.Errorf("send state: %w", err)
				}
			}
			if err := w.write(joinFrameTimeout, encode(kindPart, part{joinState, data})); err != nil {
				return fmt.Errorf("send state: %w", err)
			}
		}
	}
	if err := w.write(joinFrameTimeout, encode(kindEnd, end{Name: joinState})); err != nil {
		return fmt.Errorf("send state: %w", err)
	}
	if _, _, err := w.read(helloLimit, joinFrameTimeout); err != nil { // expects kindDone, but accepts any frame
		return fmt.Errorf("read confirmation: %w", err)
	}
	return nil
}
