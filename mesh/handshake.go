package mesh

import (
	"fmt"
	"net/netip"
	"strings"
	"unicode"
)

// class is the purpose of a connection of a link.
type class uint8

const (
	classControl  class = 1
	classBulk     class = 2
	classRelay    class = 3 // see relayConn
	classCallBack class = 4 // a relayConn that the accepting side requested
)

// hello is the first frame in each direction on every connection of a link. At that point TLS has proven the sender's key, but
// not its membership.
type hello struct {
	Cluster  []byte         `cbor:"1,keyasint"` // 16 bytes
	ProtoMin uint           `cbor:"2,keyasint"`
	ProtoMax uint           `cbor:"3,keyasint"`
	Version  string         `cbor:"4,keyasint,omitempty"`
	Name     string         `cbor:"5,keyasint,omitempty"`
	Voucher  []byte         `cbor:"6,keyasint,omitempty"`
	Class    class          `cbor:"7,keyasint"`
	Addr     netip.AddrPort `cbor:"8,keyasint"`            // where the sender listens
	Boot     uint64         `cbor:"9,keyasint"`            // boot number of the sender's process
	Link     []byte         `cbor:"10,keyasint"`           // link ID: 16 random bytes chosen by the dialer; the same on control and bulk
	States   []string       `cbor:"11,keyasint,omitempty"` // names of the sender's states
	Gossip   uint64         `cbor:"12,keyasint,omitempty"` // boot number in the sender's serf name; 0 if equal to Boot
}

// gossip returns the boot number in the sender's serf name.
func (h hello) gossip() uint64 {
	if h.Gossip != 0 {
		return h.Gossip
	}
	return h.Boot
}

func parseHello(body []byte) (hello, error) {
	var h hello
	if err := decode(body, &h); err != nil {
		return hello{}, err
	}
	ok := len(h.Cluster) == 16 && len(h.Link) == 16 && len(h.Voucher) <= maxVoucher &&
		len(h.Name) <= maxNameLen && len(h.Version) <= maxNameLen && len(h.States) <= maxNames &&
		h.ProtoMin <= h.ProtoMax && h.Addr.Addr().Zone() == ""
	for _, s := range h.States {
		ok = ok && len(s) <= maxNameLen
	}
	if !ok {
		return hello{}, fmt.Errorf("%w: hello out of bounds", errFrame)
	}
	h.Addr = netip.AddrPortFrom(h.Addr.Addr().Unmap(), h.Addr.Port())
	return h, nil
}

// reason is the wire code of a refusal. Numbers are never reused.
type reason uint8

const (
	refusedVersion   reason = 1 // no common version of the protocol
	refusedCluster   reason = 2 // a different cluster
	refusedAdmission reason = 3 // the key is not a member's
	refusedDuplicate reason = 4 // a better link exists
	refusedSelf      reason = 5 // the dialer reached itself
	refusedLink      reason = 6 // bulk connection without its control connection
	refusedProof     reason = 7 // wrong secret: a different cluster key
	refusedNobody    reason = 8 // this gateway cannot admit anybody
	refusedPolicy    reason = 9 // authenticated, but refused by policy; the text says why
	refusedLeaving   reason = 10
	refusedEvicted   reason = 20 // the key was evicted permanently
	refusedSuspended reason = 21 // the key is suspended and may be admitted again
	refusedRemoved   reason = 22 // the gateway was removed as dead; final, like refusedEvicted
	refusedFailed    reason = 11 // authenticated, but an error occurred; the text has the details
)

func (r reason) String() string {
	switch r {
	case refusedVersion:
		return "no common version of the protocol"
	case refusedCluster:
		return "another cluster"
	case refusedAdmission:
		return "not admitted"
	case refusedDuplicate:
		return "a preferred link exists"
	case refusedSelf:
		return "a gateway dialed itself"
	case refusedLink:
		return "no such link"
	case refusedProof:
		return "another cluster key"
	case refusedNobody:
		return "that gateway cannot admit others"
	case refusedPolicy:
		return "refused by policy"
	case refusedLeaving:
		return "leaving"
	case refusedEvicted:
		return "evicted"
	case refusedRemoved:
		return "removed as dead"
	case refusedSuspended:
		return "admission suspended"
	case refusedFailed:
		return "error at the other gateway"
	}
	return fmt.Sprintf("reason %d", uint8(r))
}

// refusal is the body of kindRefuse.
type refusal struct {
	Code  reason `cbor:"1,keyasint"`
	Text  string `cbor:"2,keyasint,omitempty"`
	Hint  string `cbor:"3,keyasint,omitempty"`
	Cause []byte `cbor:"4,keyasint,omitempty"` // see Config.ExclusionCause
}

// excludes reports whether the reason says that the refused gateway was evicted, removed or suspended.
func (r reason) excludes() bool {
	return r == refusedEvicted || r == refusedRemoved || r == refusedSuspended
}

// RefusedError means that the other gateway refused this gateway. If Config.Secrets, Config.Accept, Config.Login or an Adoptee
// returns a RefusedError, its Reason and Hint are sent unchanged.
type RefusedError struct {
	Reason string // human-readable, at most 256 bytes
	Hint   string // what to do about it, at most 256 bytes; may be empty
	// Final is set by Join if an authenticated member refused by policy, so that retrying is useless.
	Final bool
	code  reason
	cause []byte
	byUs  bool
}

// Error implements error.
func (e *RefusedError) Error() string { return "refused: " + e.Reason }

// VersionMismatch reports whether the gateways have no version of the protocol in common.
func (e *RefusedError) VersionMismatch() bool { return e.code == refusedVersion }

// parseRefusal decodes a refusal. It always returns an error: a *RefusedError, or a decoding error.
func parseRefusal(body []byte) error {
	var r refusal
	if err := decode(body, &r); err != nil {
		return err
	}
	if len(r.Text) > maxReason || len(r.Hint) > maxReason || len(r.Cause) > maxReason {
		return fmt.Errorf("%w: refusal out of bounds", errFrame)
	}
	printable := func(c rune) rune { // the text may be unauthenticated, and may be printed to a terminal
		if !unicode.IsPrint(c) {
			return '?'
		}
		return c
	}
	r.Text, r.Hint = strings.Map(printable, r.Text), strings.Map(printable, r.Hint)
	e := &RefusedError{Reason: r.Code.String(), Hint: r.Hint, code: r.Code, cause: r.Cause}
	switch {
	case r.Text != "" && r.Code == refusedPolicy:
		e.Reason = r.Text
	case r.Text != "":
		e.Reason += ": " + r.Text
	}
	return e
}
