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

// In an adoption, a member takes over a gateway that belongs to no cluster or to another cluster. An administrator
// reads a code on that gateway and enters it at the member; both sides prove that they know the code.
//
//	member                                      adopted gateway
//	TLS: both node keys are proven
//	proof of the code ─────────────────────────► wrong codes are counted and refused
//	                  ◄───────────────────────── proof of the code, description
//	offer, after the administrator's consent ──►
//	                  ◄───────────────────────── answer

// credentialAdoption is the Credential.Kind of an adoption code. In the proofs, the adopted gateway has the newcomer's
// role.
const credentialAdoption = "adoption"

const (
	maxAdoptBody      = 16 << 10             // maximum size of a description, an offer or an answer
	adoptLimit        = maxAdoptBody + 1<<10 // maximum size of an adoption frame
	adoptFrameTimeout = 30 * time.Second     // timeout for each frame, including the time to prepare the frame
)

// ErrWrongCode means that the two sides do not know the same adoption code.
var ErrWrongCode = errors.New("wrong adoption code")

// Adoptee is the adopted gateway's side of an adoption. Errors of its methods are sent to the adopting member, see
// RefusedError.
type Adoptee interface {
	// Code returns the secret of the adoption code. Each call is recorded as a failed attempt from the given address; a
	// later call of Proven clears the record.
	Code(from netip.Addr) (secret [32]byte, err error)
	// Proven is called when the client at the given address has proven the code. It returns a description of this
	// gateway, at most 16 KiB.
	Proven(from netip.Addr) (about []byte, err error)
	// Accept records on disk that this gateway accepts an offer, and returns the answer, at most 16 KiB. The secret
	// parameter is the secret of the code that the member has proven.
	Accept(ctx context.Context, secret [32]byte, offer []byte) (answer []byte, err error)
	// Answered is called after a successful Accept, once the attempt to send the answer has finished, even if sending
	// failed.
	Answered()
}

// AdoptConfig configures Adopt.
type AdoptConfig struct {
	Key     ed25519.PrivateKey // this gateway's private key
	Secret  [32]byte           // the secret of the adoption code; never sent over the network
	Gateway gateway.ID         // the expected gateway; nothing is sent to any other gateway; zero accepts any gateway
	Network Network            // nil means System
}

// proofBody is the body of kindProof in an adoption. Only the adopted gateway sends About, its
// description.
type proofBody struct {
	Proof []byte `cbor:"1,keyasint"`
	About []byte `cbor:"2,keyasint,omitempty"`
}

// offerBody is the body of kindOffer and kindOfferAccepted.
type offerBody struct {
	Data []byte `cbor:"1,keyasint"`
}

func parseProofBody(body []byte) (proofBody, error) {
	var p proofBody
	if err := decode(body, &p); err != nil {
		return proofBody{}, err
	}
	if len(p.Proof) != sha256.Size || len(p.About) > maxAdoptBody {
		return proofBody{}, fmt.Errorf("%w: proof out of bounds", errFrame)
	}
	return p, nil
}

func parseOfferBody(body []byte) (offerBody, error) {
	var o offerBody
	if err := decode(body, &o); err != nil {
		return offerBody{}, err
	}
	if len(o.Data) > maxAdoptBody {
		return offerBody{}, fmt.Errorf("%w: offer out of bounds", errFrame)
	}
	return o, nil
}

// Adopt adopts the gateway at addr and returns that gateway's answer to the offer. After both sides have proven the
// code, Adopt calls decide with the other gateway's ID and description. The decide function must return the offer
// within 30 seconds. If the offer is nil, Adopt returns nil and changes nothing.
//
// Adopt returns ErrWrongCode, ErrNotMember (the gateway cannot be adopted), *WrongGatewayError, *RefusedError, the
// error returned by decide, or a wrapped network error. After a network error the offer may have been accepted.
func Adopt(
	ctx context.Context, cfg AdoptConfig, addr netip.AddrPort,
	decide func(id gateway.ID, about []byte) (offer []byte, err error),
) ([]byte, error) {
	var answer []byte
	err := withTLS(ctx, cfg.Key, cfg.Network, addr, protoAdopt, func(w *wire, self identity) (err error) {
		if cfg.Gateway != (gateway.ID{}) && gateway.IDOf(w.key) != cfg.Gateway {
			return &WrongGatewayError{Want: cfg.Gateway, Got: gateway.IDOf(w.key)}
		}
		answer, err = cfg.adopt(w, self, decide)
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("adopt the gateway at %s: %w", addr, err)
	}
	return answer, nil
}

func (cfg AdoptConfig) adopt(w *wire, self identity, decide func(gateway.ID, []byte) ([]byte, error)) ([]byte, error) {
	code := Credential{Kind: credentialAdoption, Secret: cfg.Secret}
	proof, err := code.prove(w, memberSide, w.key, self.public())
	if err != nil {
		return nil, err
	}
	expected, err := code.prove(w, newcomerSide, w.key, self.public())
	if err != nil {
		return nil, err
	}
	if err := w.write(adoptFrameTimeout, encode(kindProof, proofBody{Proof: proof})); err != nil {
		return nil, fmt.Errorf("send proof: %w", err)
	}
	body, err := w.expect(kindProof, adoptLimit)
	if errors.Is(err, ErrWrongKey) {
		return nil, ErrWrongCode
	} else if err != nil {
		return nil, err
	}
	theirs, err := parseProofBody(body)
	if err != nil {
		return nil, err
	}
	if !hmac.Equal(theirs.Proof, expected) {
		return nil, ErrWrongCode
	}
	offer, err := decide(gateway.IDOf(w.key), theirs.About)
	if err != nil || offer == nil {
		return nil, err
	}
	if err := w.write(adoptFrameTimeout, encode(kindOffer, offerBody{offer})); err != nil {
		return nil, fmt.Errorf("send offer: %w", err)
	}
	if body, err = w.expect(kindOfferAccepted, adoptLimit); err != nil {
		return nil, err
	}
	answer, err := parseOfferBody(body)
	if err != nil {
		return nil, err
	}
	w.finish()
	return answer.Data, nil
}

// serveAdopt answers a member of another cluster that adopts this gateway.
func (m *Mesh) serveAdopt(ctx context.Context, s *unauthenticatedConn, w *wire) error {
	body, err := w.readFirst(kindProof)
	if err != nil {
		return err
	}
	theirs, err := parseProofBody(body)
	if err != nil {
		return err
	}
	c := m.cfg.Adoption
	if c == nil {
		w.refuse(refusedNobody, "")
		return nil
	}
	secret, proof, err := m.checkCode(w, s.from.Addr(), theirs.Proof)
	if err != nil || proof == nil {
		return err
	}
	s.authenticated()
	about, err := c.Proven(s.from.Addr())
	if err != nil {
		w.refuseFor(err)
		return fmt.Errorf("describe this gateway to %s: %w", gateway.IDOf(w.key), err)
	}
	if err := w.write(adoptFrameTimeout, encode(kindProof, proofBody{proof, about})); err != nil {
		return fmt.Errorf("send proof: %w", err)
	}
	k, body, err := w.read(adoptLimit, 2*adoptFrameTimeout)
	if err != nil || k != kindOffer {
		return err // no offer: the member only wanted the description
	}
	offer, err := parseOfferBody(body)
	if err != nil {
		return err
	}
	limited, cancel := context.WithTimeout(ctx, adoptFrameTimeout-replyMargin)
	answer, err := c.Accept(limited, secret, offer.Data)
	cancel()
	if err != nil {
		w.refuseFor(err)
		return fmt.Errorf("accept the offer of %s: %w", gateway.IDOf(w.key), err)
	}
	defer c.Answered()
	if err := w.write(adoptFrameTimeout, encode(kindOfferAccepted, offerBody{answer})); err != nil {
		return fmt.Errorf("send answer: %w", err)
	}
	w.finish()
	return nil
}

// checkCode verifies the other side's proof of the adoption code and returns the secret and our
// proof. If the proof is wrong, it refuses and returns a nil proof.
func (m *Mesh) checkCode(w *wire, from netip.Addr, theirs []byte) (secret [32]byte, ours []byte, err error) {
	if secret, err = m.cfg.Adoption.Code(from); err != nil {
		w.refuseFor(err)
		return secret, nil, nil
	}
	code := Credential{Kind: credentialAdoption, Secret: secret}
	expected, err := code.prove(w, memberSide, m.self.public(), w.key)
	if err != nil {
		return secret, nil, err
	}
	if !hmac.Equal(theirs, expected) {
		m.limitedLog.Warn("adoption refused: wrong code", "from", from)
		w.refuse(refusedProof, "")
		return secret, nil, nil
	}
	ours, err = code.prove(w, newcomerSide, m.self.public(), w.key)
	return secret, ours, err
}
