package membership

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/loop"
)

// The uses of a join token are counted at the gateway that issued it, because two members that cannot reach each other
// could otherwise both accept the last use. The other members ask the issuer.

// kindRedeem asks the issuer of a join token to count a use by a newcomer that has proven the token.
const kindRedeem mesh.Method[redeemRequest, redeemReply] = "spend"

const (
	redeemTimeout = 5 * time.Second
	confirmWait   = 3 * time.Second // for a freshly started issuer to sync with another member
	confirmPause  = 100 * time.Millisecond
)

// redeemRequest is the payload of a kindRedeem.
type redeemRequest struct {
	Token []byte `cbor:"1,keyasint"` // 16 bytes
	By    []byte `cbor:"2,keyasint"` // 16 bytes, the newcomer
}

func (r *redeemRequest) Valid() bool {
	return len(r.Token) == len(cluster.TokenID{}) && len(r.By) == len(cluster.GatewayID{})
}

// redeemReply is the answer to a kindRedeem. An empty reply means that the use was counted.
type redeemReply struct {
	Reason string `cbor:"1,keyasint,omitempty"`
	Hint   string `cbor:"2,keyasint,omitempty"`
}

// validateAndRedeem checks the terms of a token that a newcomer has proven, and counts the use. A refusal is a
// *mesh.RefusedError.
func (m *Manager) validateAndRedeem(ctx context.Context, newcomer cluster.GatewayID, c mesh.Newcomer) error {
	payload, err := parseTokenPayload(c.ID)
	if err != nil {
		return err
	}
	host, err := payload.host()
	if err != nil {
		return err
	}
	if len(payload.For) > 0 && string(payload.For) != string(newcomer[:]) {
		return &mesh.RefusedError{Reason: "the join token is for another gateway", Hint: newTokenHint}
	}
	if host.IsValid() && !host.Contains(c.Addr.Addr().Unmap()) {
		return &mesh.RefusedError{
			Reason: fmt.Sprintf("the join token may be used from %s, not from %s", host, c.Addr.Addr().Unmap()),
			Hint:   newTokenHint,
		}
	}
	if m.cfg.Now().After(payload.expires().Add(maxClockSkew)) {
		return &mesh.RefusedError{
			Reason: "the join token has expired at " + payload.expires().Format(time.RFC3339), Hint: newTokenHint,
		}
	}
	token := cluster.TokenID(payload.ID)
	if t, err := m.store.Token(token); err == nil && t.Revoked { // the issuer may not know it yet
		return redeemRefusal(cluster.ErrRevoked)
	}
	if _, ok, err := m.store.Admitted(payload.issuer()); err != nil || !ok {
		return errOrRefusal(err, "the gateway that issued the join token is no longer a member", newTokenHint)
	}
	return m.redeemAtIssuer(ctx, payload.issuer(), token, newcomer)
}

// redeemAtIssuer counts the use of a token by a newcomer.
func (m *Manager) redeemAtIssuer(ctx context.Context, issuer cluster.GatewayID, id cluster.TokenID, by cluster.GatewayID) error {
	if issuer == m.self {
		return m.redeemLocally(ctx, id, by)
	}
	ctx, cancel := context.WithTimeout(ctx, redeemTimeout)
	defer cancel()
	reply, err := kindRedeem.Call(ctx, m.mesh, mesh.GatewayID(issuer), redeemRequest{id[:], by[:]})
	var remote *mesh.RemoteError
	if errors.As(err, &remote) || errors.Is(err, mesh.ErrMalformed) {
		return fmt.Errorf("ask the token's issuer: %w", err)
	}
	if err != nil {
		name := issuer.String()
		if g, err := m.store.Gateway(issuer); err == nil {
			name = cmp.Or(g.Name, name)
		}
		return &mesh.RefusedError{
			Reason: fmt.Sprintf("gateway %s, which issued the join token and counts its uses, cannot be reached", name),
			Hint:   "try again when it is back, or create a token at another gateway",
		}
	}
	if reply.Reason != "" {
		return &mesh.RefusedError{Reason: reply.Reason, Hint: reply.Hint}
	}
	return nil
}

// onRedeem counts a use for another member.
func (m *Manager) onRedeem(ctx context.Context, _ mesh.GatewayID, r redeemRequest) (redeemReply, error) {
	err := m.redeemLocally(ctx, cluster.TokenID(r.Token), cluster.GatewayID(r.By))
	if refused, ok := errors.AsType[*mesh.RefusedError](err); ok {
		return redeemReply{refused.Reason, refused.Hint}, nil
	}
	return redeemReply{}, err
}

// canRedeem reports whether this gateway may count uses of its own tokens. It must first have synced with another member since
// its start, because its disk may have been restored to a state that lacks some uses.
func (m *Manager) canRedeem() bool {
	if m.store.TokensConfirmed() {
		return true
	}
	all, err := m.store.Admissions()
	return err == nil && len(all) < 2
}

// WarnUnconfirmedTokens logs a warning if valid tokens of this gateway cannot be used yet.
func (m *Manager) WarnUnconfirmedTokens() {
	all, err := m.store.Tokens()
	if err != nil {
		m.log.Error("read tokens", "err", err)
		return
	}
	open := 0
	for _, t := range all {
		if t.Issuer == m.self && !t.Revoked && t.Spent < t.Uses && m.cfg.Now().Before(t.Expires) {
			open++
		}
	}
	if open > 0 && !m.canRedeem() {
		m.log.Warn("join tokens issued here are refused until another gateway connects and confirms which are used",
			"open", open)
	}
}

// redeemLocally counts a use of a token that this gateway has issued. Just after the start it waits up to confirmWait for the
// first sync.
func (m *Manager) redeemLocally(ctx context.Context, id cluster.TokenID, by cluster.GatewayID) error {
	if m.canRedeem() {
		m.store.ConfirmTokens()
	}
	for end := time.Now().Add(confirmWait); ; {
		_, err := m.store.SpendToken(ctx, id, [32]byte{}, by)
		if !errors.Is(err, cluster.ErrUnconfirmed) || time.Now().After(end) {
			return redeemRefusal(err)
		}
		if err := loop.Sleep(ctx, confirmPause); err != nil {
			return err
		}
	}
}

// redeemRefusal turns an error of the store into a refusal for the newcomer.
func redeemRefusal(err error) error {
	no := &mesh.RefusedError{Hint: newTokenHint}
	switch {
	case errors.Is(err, cluster.ErrNotFound):
		no.Reason = "the gateway that issued the join token does not know it"
	case errors.Is(err, cluster.ErrSpent):
		no.Reason = "the join token is used up"
	case errors.Is(err, cluster.ErrRevoked):
		no.Reason = "the join token was revoked"
	case errors.Is(err, cluster.ErrExpired):
		no.Reason = "the join token has expired"
	case errors.Is(err, cluster.ErrNoRights):
		no.Reason = "the join token is void: the gateway that issued it was later restored from an older state"
	case errors.Is(err, cluster.ErrUnconfirmed):
		no.Reason = "the gateway that issued the join token has not connected to another gateway since it started"
		no.Hint = "start another gateway of the cluster, or join with --key"
	default:
		return err
	}
	return no
}
