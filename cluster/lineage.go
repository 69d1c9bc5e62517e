package cluster

import (
	"crypto/ed25519"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"time"

	"gatemesh/internal/epoch"
	"gatemesh/internal/gateway"
)

// A lineage proves a gateway's membership to a member that lacks the gateway's admission. It is a sequence of
// statements, each signed by the gateway that the previous statement admits. docs/design/trust.md has the reasons.
//
// A lineage has fixed offsets, so it has exactly one encoding:
//
//	renewals  first sponsor's key  then for each statement:  newcomer's key  time  signature
//	16        32                                             32              8     64
//
// "renewals" is the hash of the renewals that were in force at each sponsor. The time is in Unix milliseconds,
// big-endian. An admission stores its statement as a lineage of length one.
type lineage struct {
	renewals   renewalsHash
	first      ed25519.PublicKey
	statements []statement // at least one
}

type statement struct {
	key       ed25519.PublicKey // the newcomer's
	at        int64
	signature []byte
}

// renewalsHash names the renewals in force. The first epoch is a renewal, so no two clusters have the same hash.
type renewalsHash [16]byte

const (
	// MaxLineage is the greatest number of statements in a lineage, which then takes 53,296 bytes.
	MaxLineage = 512

	lineageHeader    = len(renewalsHash{}) + ed25519.PublicKeySize
	statementSize    = ed25519.PublicKeySize + 8 + ed25519.SignatureSize
	statementContext = "gatemesh admission statement v2\x00"
)

// Errors of [Store.AcceptLineage].
var (
	// ErrInvalidLineage says that a lineage proves nothing here.
	ErrInvalidLineage = errors.New("no proof of membership")
	// ErrSponsorExcluded says that an evicted, removed or forgotten gateway has admitted the gateway.
	ErrSponsorExcluded = errors.New("admitted by a gateway that was evicted or removed")
	// ErrOtherRenewals says that a member has admitted the gateway, but under other renewals than those in force here.
	ErrOtherRenewals = errors.New("admitted under other keys than the current ones")
)

func (v *membership) renewalsHash() renewalsHash {
	h := sha256.New()
	for _, id := range epoch.IDs(v.Chain.Renewals()) {
		h.Write(id[:])
	}
	return renewalsHash(h.Sum(nil))
}

// signAdmission returns the lineage of length one in which the sponsor admits the newcomer.
func signAdmission(
	sponsor ed25519.PrivateKey, renewals renewalsHash, newcomer ed25519.PublicKey, at time.Time,
) lineage {
	l := lineage{renewals, sponsor.Public().(ed25519.PublicKey), []statement{{key: newcomer, at: at.UnixMilli()}}}
	l.statements[0].signature = ed25519.Sign(sponsor, l.message(0))
	return l
}

// sponsor returns the key that signs statement i.
func (l lineage) sponsor(i int) ed25519.PublicKey {
	if i == 0 {
		return l.first
	}
	return l.statements[i-1].key
}

// sponsors returns the ID of each statement's sponsor.
func (l lineage) sponsors() []gateway.ID {
	all := make([]gateway.ID, len(l.statements))
	for i := range all {
		all[i] = gateway.IDOf(l.sponsor(i))
	}
	return all
}

// message returns what the signature of statement i covers.
func (l lineage) message(i int) []byte {
	b := slices.Concat([]byte(statementContext), l.renewals[:], l.sponsor(i), l.statements[i].key)
	return binary.BigEndian.AppendUint64(b, uint64(l.statements[i].at))
}

// signed reports whether all signatures are right. It stops at the first wrong signature.
func (l lineage) signed() bool {
	for i, st := range l.statements {
		if !ed25519.Verify(l.sponsor(i), l.message(i), st.signature) {
			return false
		}
	}
	return true
}

func (l lineage) encode() []byte {
	b := slices.Concat(l.renewals[:], l.first)
	for _, st := range l.statements {
		b = append(b, st.key...)
		b = binary.BigEndian.AppendUint64(b, uint64(st.at))
		b = append(b, st.signature...)
	}
	return b
}

// decodeLineage verifies no signature. The result refers to b.
func decodeLineage(b []byte) (l lineage, ok bool) {
	size := len(b) - lineageHeader
	if size < statementSize || size > MaxLineage*statementSize || size%statementSize != 0 {
		return l, false
	}
	l.renewals = renewalsHash(b)
	l.first = b[len(l.renewals):lineageHeader]
	for st := range slices.Chunk(b[lineageHeader:], statementSize) {
		key, rest := st[:ed25519.PublicKeySize], st[ed25519.PublicKeySize:]
		l.statements = append(l.statements, statement{key, int64(binary.BigEndian.Uint64(rest)), rest[8:]})
	}
	return l, true
}

// Lineage returns the last statements of this gateway's lineage, at most limit and at most MaxLineage. It returns nil
// if the gateway has admitted itself.
func (s *Store) Lineage(limit int) []byte {
	c := s.config.Load()
	var l lineage
	seen := map[gateway.ID]bool{s.node: true}
	for n := s.node; len(l.statements) < min(limit, MaxLineage); {
		a, _ := decodeAdmission(n[:], c.entity(admissionRef(n))) // departed gateways included
		own, ok := decodeLineage(a.statement)
		if !ok || (n != s.node && own.renewals != l.renewals) {
			break // a renewal lists the gateways that were admitted before it
		}
		n = gateway.IDOf(own.first)
		if seen[n] {
			break // a gateway has admitted its own sponsor again
		}
		seen[n] = true
		l = lineage{own.renewals, own.first, append(l.statements, own.statements[0])}
	}
	if l.first == nil {
		return nil
	}
	slices.Reverse(l.statements)
	return l.encode()
}

// standing is what a store says about a gateway in a lineage.
type standing int

const (
	standingUnknown  standing = iota
	standingMember            // may sponsor
	standingExcluded          // evicted, removed or forgotten
	standingInactive          // suspended, or has left
)

// standingOf ignores the cells while a renewal is awaited: they may be a thief's, or a part of the base whose marks
// cannot be checked yet.
func (c *configSnapshot) standingOf(n gateway.ID) standing {
	_, removed := c.removed[n]
	a, admitted := c.admissions()[n]
	switch {
	case c.evicted[n] != nil:
		return standingExcluded
	case c.isBaseSource(n):
		return standingMember
	case len(c.awaited) > 0:
		return standingUnknown
	case a.valid:
		return standingMember
	case removed || c.isForgotten(n):
		return standingExcluded
	case admitted || must(c.departed(c, n)):
		return standingInactive
	}
	return standingUnknown
}

// anchor returns the index of the latest sponsor that the store knows at all, and that sponsor's standing. So a lineage
// cannot lead around an exclusion. Without an anchor the standing is standingUnknown.
func (c *configSnapshot) anchor(sponsors []gateway.ID) (int, standing) {
	for i, n := range slices.Backward(sponsors) {
		if is := c.standingOf(n); is != standingUnknown {
			return i, is
		}
	}
	return 0, standingUnknown
}

// checkLineage is AcceptLineage without its effect. It also returns the verified sponsors, from the anchor on.
func (c *configSnapshot) checkLineage(key ed25519.PublicKey, encoded []byte) (Admission, []gateway.ID, error) {
	invalid := func(why string) (Admission, []gateway.ID, error) {
		return Admission{}, nil, fmt.Errorf("%w: %s", ErrInvalidLineage, why)
	}
	l, ok := decodeLineage(encoded)
	if !ok {
		return invalid("the lineage is missing or malformed")
	}
	last := l.statements[len(l.statements)-1]
	if !last.key.Equal(key) {
		return invalid("the lineage is another gateway's")
	}
	if c.standingOf(gateway.IDOf(key)) != standingUnknown {
		return invalid("the store knows the gateway")
	}
	sponsors := l.sponsors()
	i, anchor := c.anchor(sponsors)
	l = lineage{l.renewals, l.sponsor(i), l.statements[i:]}
	var refusal error
	switch {
	case anchor == standingUnknown:
		return invalid("no gateway of the lineage is known here")
	case anchor == standingInactive:
		return invalid("a gateway of the lineage has left or is suspended")
	case anchor == standingExcluded:
		refusal = ErrSponsorExcluded
	case l.renewals != c.renewalsHash():
		refusal = ErrOtherRenewals
	}
	if refusal != nil && len(l.statements) > 1 { // a former member must not cause more work than a stranger
		return invalid("a gateway of the lineage was " + refusal.Error())
	}
	if !l.signed() {
		return invalid("wrong signature")
	}
	a := Admission{Key: slices.Clone(key), Sponsor: sponsors[len(sponsors)-1], At: time.UnixMilli(last.at).UTC()}
	return a, sponsors[i:], refusal
}

// AcceptLineage returns no error if a result of [Store.Lineage] proves that the holder of key is a member, although the
// store lacks its admission. That gateway is then a provisional member, see [Store.IsProvisional]. The lineage may come from
// anybody.
//
// The error is ErrSponsorExcluded or ErrOtherRenewals, or wraps ErrInvalidLineage. Except in the last case, the result
// is the admission that the gateway's sponsor has signed, without a name.
func (s *Store) AcceptLineage(key ed25519.PublicKey, lineage []byte) (Admission, error) {
	c := s.config.Load()
	a, sponsors, err := c.checkLineage(key, lineage)
	if err != nil {
		return a, err
	}
	s.acceptProvisionally(&c.membership, gateway.IDOf(key), sponsors)
	return a, nil
}
