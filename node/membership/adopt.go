package membership

import (
	"context"
	"crypto/ed25519"
	"errors"
	"net/netip"
	"time"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/loop"
)

const (
	adoptTimeout = time.Minute // for one connection to the adopted gateway
	// admittedWait is how long a member waits for an adopted gateway to join.
	admittedWait = time.Minute
	admittedPoll = 100 * time.Millisecond
)

// InspectGateway returns the self-description of a gateway in another cluster, as a preview for its adoption.
func (m *Manager) InspectGateway(ctx context.Context, a api.GatewayAt) (out api.Candidate, err error) {
	_, err = m.contactCandidate(ctx, a, func(_ netip.AddrPort, id mesh.GatewayID, info adoptionInfo) ([]byte, error) {
		out = api.Candidate{
			Fingerprint: id.String(), Name: info.Name, Version: info.Version, Cluster: ClusterName([16]byte(info.Cluster)),
			Devices: info.Devices, Gateways: info.Gateways, Connected: info.Connected,
		}
		return nil, m.checkOtherCluster(info)
	})
	return out, adoptError(a.Address, err)
}

// AddGateway adopts a running gateway of another cluster. It sends that gateway a join token, with which the gateway leaves its
// cluster and joins this cluster.
func (m *Manager) AddGateway(ctx context.Context, a api.GatewayAt) (out api.AddedGateway, err error) {
	if a.Fingerprint == "" {
		return out, api.Errorf(api.Invalid, "inspect the gateway first to get its fingerprint", "no fingerprint is given")
	}
	var id cluster.GatewayID // the gateway's ID after the adoption
	var token IssuedToken
	answer, err := m.contactCandidate(ctx, a, func(at netip.AddrPort, _ mesh.GatewayID, info adoptionInfo) (_ []byte, err error) {
		if err := errors.Join(m.checkOtherCluster(info), m.checkWouldAdmit(at)); err != nil {
			return nil, err
		}
		out.Name, id = info.Name, cluster.NodeOf(info.Key)
		if token, err = m.issueTokenFor(ctx, info.Key, "gateway add "+a.Address); err != nil {
			return nil, err
		}
		return cbor.Marshal(adoptionOffer{Token: token.Secret.String(), Devices: info.Devices, Force: a.Force, By: m.name})
	})
	if err != nil {
		var refused *mesh.RefusedError
		if token.ID != (cluster.TokenID{}) && errors.As(err, &refused) { // otherwise the offer may have been accepted
			if err := m.store.RevokeToken(ctx, token.ID); err != nil {
				m.log.Warn("cannot revoke an unused join token", "id", token.ID, "err", err)
			}
		}
		return out, adoptError(a.Address, err)
	}
	var reply adoptionReply
	if err := strictDecoding.Unmarshal(answer, &reply); err != nil || len(reply.Saved) > maxOfferText {
		return out, errors.New("the gateway was adopted, but its answer is malformed")
	}
	out.ID, out.Saved = id.String(), reply.Saved
	m.log.Info("gateway adopted", "gateway", out.Name, "id", out.ID, "saved", out.Saved)
	out.Joined = m.waitAdmitted(ctx, id)
	return out, nil
}

// contactCandidate connects to a gateway that is to be adopted, and sends it the offer that decide returns.
func (m *Manager) contactCandidate(
	ctx context.Context, a api.GatewayAt, decide func(netip.AddrPort, mesh.GatewayID, adoptionInfo) ([]byte, error),
) ([]byte, error) {
	code, err := ParseAdoptionCode(a.Code)
	if err != nil {
		return nil, api.Errorf(api.Invalid, "`gatemesh adoption-code` at the other gateway shows it: gmc1- and six groups of four",
			"not an adoption code, or mistyped")
	}
	cfg := mesh.AdoptConfig{Key: m.cfg.Identity, Secret: code.secret(), Network: m.cfg.Network}
	if a.Fingerprint != "" {
		id, err := cluster.ParseNode(a.Fingerprint)
		if err != nil {
			return nil, api.Errorf(api.Invalid, "it is 32 hex digits, as `gatemesh adoption-code` shows it", "that is not a fingerprint")
		}
		cfg.Gateway = mesh.GatewayID(id)
	}
	ctx, cancel := context.WithTimeout(ctx, adoptTimeout)
	defer cancel()
	addrs, err := resolve(ctx, a.Address)
	var malformed *api.Error
	if errors.As(err, &malformed) {
		return nil, api.Errorf(api.Invalid, "give HOST or HOST:PORT", "%v", err)
	}
	if err != nil {
		return nil, err
	}
	for _, at := range addrs {
		answered := false // if set, other addresses would reach the same gateway
		var answer []byte
		answer, err = mesh.Adopt(ctx, cfg, at, func(id mesh.GatewayID, b []byte) ([]byte, error) {
			answered = true
			info, err := parseAdoptionInfo(b)
			if err != nil {
				return nil, err
			}
			return decide(at, id, info)
		})
		var refused *mesh.RefusedError
		var other *mesh.WrongGatewayError
		if err == nil || answered || errors.Is(err, mesh.ErrWrongCode) || errors.As(err, &refused) || errors.As(err, &other) {
			return answer, err
		}
	}
	return nil, err
}

// checkOtherCluster refuses a gateway of this cluster.
func (m *Manager) checkOtherCluster(info adoptionInfo) error {
	if string(info.Cluster) == string(m.cluster.ID[:]) {
		return api.Errorf(api.Exists, "`gatemesh gateway list` shows it", "that is a gateway of this cluster already")
	}
	return nil
}

// checkWouldAdmit returns an error if the join rules would refuse a gateway at this address.
func (m *Manager) checkWouldAdmit(at netip.AddrPort) error {
	_, err := m.checkJoinRules(mesh.Newcomer{Addr: at})
	var refused *mesh.RefusedError
	if errors.As(err, &refused) {
		return api.Errorf(api.Unavailable, refused.Hint, "%s", refused.Reason)
	}
	return err
}

// issueTokenFor creates a join token that only the gateway with this key can use.
func (m *Manager) issueTokenFor(ctx context.Context, key ed25519.PublicKey, label string) (IssuedToken, error) {
	id := cluster.NodeOf(key)
	return m.IssueToken(ctx, api.NewToken{TTL: int(boundTokenTTL.Seconds()), Uses: 1, Label: label[:min(len(label), 255)]}, "", &id)
}

// waitAdmitted waits until a gateway is a member. It returns false if that takes too long.
func (m *Manager) waitAdmitted(ctx context.Context, id cluster.GatewayID) bool {
	ctx, cancel := context.WithTimeout(ctx, admittedWait)
	defer cancel()
	for {
		if _, ok, err := m.store.Admitted(id); err == nil && ok {
			return true
		}
		if loop.Sleep(ctx, admittedPoll) != nil {
			return false
		}
	}
}

// adoptError adds a hint to an error of contactCandidate.
func adoptError(where string, err error) error {
	var known *api.Error
	var refused *mesh.RefusedError
	var other *mesh.WrongGatewayError
	switch {
	case err == nil:
		return nil
	case errors.As(err, &known):
		return known
	case errors.As(err, &refused):
		return api.Errorf(api.Unavailable, refused.Hint, "the gateway at %s refuses: %s", where, refused.Reason)
	case errors.Is(err, mesh.ErrWrongCode):
		return api.Errorf(api.Invalid, "`gatemesh adoption-code` at that gateway shows it",
			"wrong adoption code for the gateway at %s", where)
	case errors.Is(err, mesh.ErrNotMember):
		return api.Errorf(api.Unavailable, "try again when `gatemesh status` there answers", "the gateway at %s cannot be adopted", where)
	case errors.As(err, &other):
		return api.Errorf(api.Invalid, "inspect the gateway again; somebody may be intercepting the connection", "%v", other)
	}
	return api.Errorf(api.Unavailable,
		"use the gateway's mesh address, TCP port "+mesh.DefaultListen[1:]+" by default; if the connection broke off, "+
			"`gatemesh gateway list` shows whether it joins",
		"no gateway to adopt answers at %s: %v", where, err)
}
