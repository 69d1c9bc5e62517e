package membership

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"net/netip"
	"sync"
	"time"

	"github.com/fxamacker/cbor/v2"
	"golang.org/x/sync/errgroup"

	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/membership/datadir"
)

const (
	maxCodeFailures = 5                // wrong codes after which an address is locked out
	codeLockout     = 10 * time.Minute // duration of that lockout
	// dialBackTimeout is how long a gateway tries to reach the cluster that adopts it.
	dialBackTimeout = 10 * time.Second
	maxOfferText    = 4 << 10 // bytes of a text in an offer or a reply
)

// adoptionInfo is the description that a gateway sends to the member that wants to adopt it.
type adoptionInfo struct {
	Name      string `cbor:"1,keyasint,omitempty"`
	Version   string `cbor:"2,keyasint,omitempty"`
	Cluster   []byte `cbor:"3,keyasint"` // 16 bytes
	Devices   int    `cbor:"4,keyasint,omitempty"`
	Gateways  int    `cbor:"5,keyasint,omitempty"`
	Connected int    `cbor:"6,keyasint,omitempty"`
	Key       []byte `cbor:"7,keyasint"` // the public key with which the gateway will join
}

// adoptionOffer is the offer that the adopting member sends.
type adoptionOffer struct {
	Token   string `cbor:"1,keyasint"`
	Devices int    `cbor:"2,keyasint,omitempty"` // number of devices that the administrator has agreed to lose
	Force   bool   `cbor:"3,keyasint,omitempty"` // adopt even if other gateways are connected
	By      string `cbor:"4,keyasint,omitempty"` // name of the member
}

// checkDeviceLoss refuses the offer if the gateway has more devices than an administrator has agreed to lose.
func (o adoptionOffer) checkDeviceLoss(devices int) error {
	if devices <= o.Devices {
		return nil
	}
	return &mesh.RefusedError{
		Reason: fmt.Sprintf("it now has %d devices, not %d", devices, o.Devices), Hint: "inspect the gateway again",
	}
}

// adoptionReply accepts an offer.
type adoptionReply struct {
	Saved string `cbor:"1,keyasint"` // directory with the gateway's old data
}

// strictDecoding is for CBOR from outside the cluster.
var strictDecoding = func() cbor.DecMode {
	mode, err := cbor.DecOptions{
		DupMapKey: cbor.DupMapKeyEnforcedAPF, IndefLength: cbor.IndefLengthForbidden, TagsMd: cbor.TagsForbidden,
		MaxNestedLevels: 4, MaxArrayElements: 16, MaxMapPairs: 64,
	}.DecMode()
	if err != nil {
		panic(err) // the options are constants
	}
	return mode
}()

func parseAdoptionInfo(b []byte) (c adoptionInfo, err error) {
	if err := strictDecoding.Unmarshal(b, &c); err != nil {
		return adoptionInfo{}, fmt.Errorf("description of the gateway: %w", err)
	}
	if len(c.Cluster) != 16 || len(c.Key) != ed25519.PublicKeySize || len(c.Name) > 64 || len(c.Version) > 64 ||
		c.Devices < 0 || c.Gateways < 0 || c.Connected < 0 {
		return adoptionInfo{}, errors.New("malformed description of the gateway")
	}
	return c, nil
}

func parseAdoptionOffer(b []byte) (o adoptionOffer, err error) {
	if err := strictDecoding.Unmarshal(b, &o); err != nil {
		return adoptionOffer{}, fmt.Errorf("decode offer: %w", err)
	}
	if len(o.Token) > maxOfferText || len(o.By) > maxOfferText || o.Devices < 0 {
		return adoptionOffer{}, errors.New("malformed adoption offer")
	}
	return o, nil
}

// adoptionHandler answers members of other clusters that want to adopt this gateway.
type adoptionHandler struct {
	m        *Manager
	failures FailureCounter
	nextKey  ed25519.PrivateKey // the key with which the gateway would join
	seed     string             // of nextKey

	mu       sync.Mutex // held while an offer is checked and accepted; guards accepted
	accepted bool
}

// Adoption returns the handler for [mesh.Config.Adoption].
func (m *Manager) Adoption() mesh.Adoptee {
	h := &adoptionHandler{m: m, failures: FailureCounter{Limit: maxCodeFailures, Lockout: codeLockout}}
	h.seed, h.nextKey = datadir.NewSeed()
	return h
}

// Code implements [mesh.Adoptee].
func (h *adoptionHandler) Code(from netip.Addr) ([32]byte, error) {
	code, err := readAdoptionCode(h.m.cfg.Data)
	if err != nil {
		h.m.log.Error("adoption failed", "err", err)
	}
	if code == "" {
		return [32]byte{}, &mesh.RefusedError{
			Reason: "that gateway has not shown an adoption code yet", Hint: "run `gatemesh adoption-code` there",
		}
	}
	if wait := h.failures.Begin(from.Unmap().String(), h.m.cfg.Now()); wait > 0 {
		h.m.unauthenticated.Warn("adoption refused: too many wrong codes", "from", from)
		return [32]byte{}, &mesh.RefusedError{
			Reason: "too many wrong adoption codes; try again in " + Minutes(wait),
			Hint:   "`gatemesh adoption-code` there shows the code",
		}
	}
	return code.secret(), nil
}

// Proven implements [mesh.Adoptee].
func (h *adoptionHandler) Proven(from netip.Addr) ([]byte, error) {
	h.failures.Succeed(from.Unmap().String())
	info, err := h.info()
	if err != nil {
		return nil, err
	}
	return cbor.Marshal(info)
}

func (h *adoptionHandler) info() (adoptionInfo, error) {
	m := h.m
	admitted, err := m.store.Admissions()
	return adoptionInfo{
		Name: m.Self().Name, Version: m.cfg.Version, Cluster: m.cluster.ID[:], Devices: m.store.CountDevices(),
		Gateways: len(admitted), Connected: len(m.Alive()) - 1, Key: h.nextKey.Public().(ed25519.PublicKey),
	}, err
}

// Accept implements [mesh.Adoptee]: it schedules a reset after which the gateway joins with the token of the offer.
func (h *adoptionHandler) Accept(ctx context.Context, secret [32]byte, offer []byte) ([]byte, error) {
	o, err := parseAdoptionOffer(offer)
	if err != nil {
		return nil, err
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	token, err := h.checkOffer(ctx, secret, o)
	if err != nil {
		return nil, err
	}
	reset := datadir.Reset{Seed: h.seed, Target: datadir.Target{Token: o.Token}}
	saved, err := h.m.scheduleReset(reset, func() error {
		devices, err := h.m.countCommittedDevices(ctx)
		if err != nil {
			return err
		}
		return o.checkDeviceLoss(devices)
	})
	var busy *api.Error
	if errors.As(err, &busy) {
		return nil, &mesh.RefusedError{Reason: busy.Message, Hint: busy.Hint}
	}
	if err != nil {
		return nil, err
	}
	h.accepted = true
	h.m.log.Warn("this gateway was adopted: leaving its cluster and joining another", "by", o.By,
		"cluster", ClusterName([16]byte(token.Cluster)), "saved", saved)
	return cbor.Marshal(adoptionReply{Saved: saved})
}

// Answered implements [mesh.Adoptee].
func (h *adoptionHandler) Answered() { h.m.cfg.Stop() }

// checkOffer returns the token of an offer, or why the offer is refused.
func (h *adoptionHandler) checkOffer(ctx context.Context, secret [32]byte, o adoptionOffer) (JoinToken, error) {
	refuse := func(hint, format string, args ...any) (JoinToken, error) {
		return JoinToken{}, &mesh.RefusedError{Reason: fmt.Sprintf(format, args...), Hint: hint}
	}
	code, err := readAdoptionCode(h.m.cfg.Data)
	if err != nil || code == "" || code.secret() != secret {
		return refuse("`gatemesh adoption-code` there shows the new one", "the adoption code was renewed meanwhile")
	}
	info, err := h.info()
	if err != nil {
		return JoinToken{}, err
	}
	token, err := ParseJoinToken(o.Token)
	switch {
	case err != nil:
		return refuse("", "the offer holds no join token")
	case h.accepted:
		return refuse("", "it is joining another cluster already")
	case string(token.Cluster) == string(info.Cluster):
		return refuse("", "it is a gateway of this cluster already")
	case info.Connected > 0 && !o.Force:
		return refuse("remove it from its cluster first, or use --force: the other gateways continue without it", "%d other gateways are connected to it",
			info.Connected)
	}
	if err := o.checkDeviceLoss(info.Devices); err != nil {
		return JoinToken{}, err
	}
	if err := h.m.store.Refusal(); err != nil {
		return refuse("free disk space on that gateway", "%v", err)
	}
	if _, err := h.m.reachableMember(ctx, token); err != nil {
		return refuse("open the TCP and UDP port of the mesh, 7946 by default",
			"it cannot reach any gateway of the cluster: %v", err)
	}
	return token, nil
}

// reachableMember returns the first of the token's members that answers.
func (m *Manager) reachableMember(ctx context.Context, t JoinToken) (joinTarget, error) {
	ctx, cancel := context.WithTimeout(ctx, dialBackTimeout)
	defer cancel()
	found := make(chan joinTarget, len(t.Members))
	var g errgroup.Group
	for _, member := range t.Members {
		g.Go(func() error {
			addrs, err := resolve(ctx, member.Addr)
			for _, a := range addrs {
				var id mesh.GatewayID
				if id, err = mesh.Identify(ctx, m.cfg.Identity, m.cfg.Network, a); err == nil && string(id[:]) != string(member.Node) {
					err = &mesh.WrongGatewayError{Want: mesh.GatewayID(member.Node), Got: id}
				}
				if err == nil {
					found <- joinTarget{a, member.Node}
					cancel()
					return nil
				}
			}
			return err
		})
	}
	err := g.Wait()
	if len(found) > 0 {
		return <-found, nil
	}
	return joinTarget{}, err
}

// AdoptionCode returns the code with which another cluster can adopt this gateway. It generates a new code if there is none or
// if renew is set, and reports that in renewed.
func (m *Manager) AdoptionCode(renew bool) (code AdoptionCode, renewed bool, err error) {
	code, err = readAdoptionCode(m.cfg.Data)
	if renew || err == nil && code == "" {
		code, err = renewAdoptionCode(m.cfg.Data)
		return code, true, err
	}
	return code, false, err
}
