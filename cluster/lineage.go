package cluster

import (
	"context"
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

// A lineage proves a gateway's membership to a member that lacks the gateway's admission. It is a sequence of statements, each signed by
// the gateway that the previous statement admits. docs/design/absence.md has the reasons.
//
// A lineage has fixed offsets, so it has exactly one encoding:
//
//	renewals  first sponsor's key  then for each statement:  newcomer's key  time  signature
//	16        32                                             32              8     64
//
// "renewals" is the hash of the renewals that were in force at each sponsor. The time is in Unix milliseconds, big-endian. An admission
// stores its statement as a lineage of length one.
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
func signAdmission(sponsor ed25519.PrivateKey, renewals renewalsHash, newcomer ed25519.PublicKey, at time.Time) lineage {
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
	l.renewals, l.first = renewalsHash(b), b[len(l.renewals):lineageHeader]
	for st := range slices.Chunk(b[lineageHeader:], statementSize) {
		key, rest := st[:ed25519.PublicKeySize], st[ed25519.PublicKeySize:]
		l.statements = append(l.statements, statement{key, int64(binary.BigEndian.Uint64(rest)), rest[8:]})
	}
	return l, true
}

// Lineage returns the last statements of this gateway's lineage, at most limit and at most MaxLineage. It returns nil if the gateway
// has admitted itself.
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
		if n = gateway.IDOf(own.first); seen[n] {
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

// standingOf ignores the cells while a renewal is awaited: they may be a thief's, or a part of the base whose marks cannot be checked yet.
func (c *configSnapshot) standingOf(n gateway.ID) standing {
	_, removed := c.removed[n]
	a, admitted := c.admissions()[n]
	switch {
	case c.evicted[n] != nil:
		return standingExcluded
	case c.expects(n):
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

// fromAnchor returns the end of a lineage that begins at the anchor, and the anchor's standing. The anchor is the latest sponsor that
// the store knows at all, so a lineage cannot lead around an exclusion. Without an anchor the standing is standingUnknown.
func (c *configSnapshot) fromAnchor(l lineage) (lineage, standing) {
	for i := range slices.Backward(l.statements) {
		if is := c.standingOf(gateway.IDOf(l.sponsor(i))); is != standingUnknown {
			return lineage{l.renewals, l.sponsor(i), l.statements[i:]}, is
		}
	}
	return l, standingUnknown
}

// checkLineage is AcceptLineage without its effect.
func (c *configSnapshot) checkLineage(key ed25519.PublicKey, encoded []byte) (Admission, error) {
	invalid := func(why string) (Admission, error) { return Admission{}, fmt.Errorf("%w: %s", ErrInvalidLineage, why) }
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
	l, anchor := c.fromAnchor(l)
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
	sponsor := gateway.IDOf(l.sponsor(len(l.statements) - 1))
	return Admission{Key: slices.Clone(key), Sponsor: sponsor, At: time.UnixMilli(last.at).UTC()}, refusal
}

// AcceptLineage returns no error if a result of [Store.Lineage] proves that the holder of key is a member, although the store lacks its
// admission. The store then expects that gateway, see [Store.Expects]. The lineage may come from anybody.
//
// The error is ErrSponsorExcluded or ErrOtherRenewals, or wraps ErrInvalidLineage. Except in the last case, the result is the admission
// that the gateway's sponsor has signed, without a name.
func (s *Store) AcceptLineage(key ed25519.PublicKey, lineage []byte) (Admission, error) {
	c := s.config.Load()
	a, err := c.checkLineage(key, lineage)
	if err != nil {
		return a, err
	}
	if e, _ := s.expectationOf(c, gateway.IDOf(key)); !e.caughtUp {
		s.expect(&c.membership, gateway.IDOf(key))
	}
	return a, nil
}

// CatchUpTime is how long a store that awaits no renewal expects a gateway.
const CatchUpTime = 10 * time.Minute

// An expectation lets a gateway connect while its admission is on the way. The gateway's data arrives in any order, so the departure of
// the anchor may come first, and the lineage then proves nothing any more.
type expectation struct {
	chain    epoch.Hash
	awaited  int // number of awaited renewals
	since    time.Time
	caughtUp bool // the gateway has sent all its data, but not its admission
}

// current reports whether the store has neither learned of an epoch nor entered a renewal since e began.
func (e expectation) current(v *membership) bool {
	return e.awaited == len(v.awaited) && e.chain == v.Chain.Hash()
}

func (e expectation) expired() bool { return e.awaited == 0 && time.Since(e.since) >= CatchUpTime }

// expect begins an expectation in the state v, and drops those that have expired.
func (s *Store) expect(v *membership, n gateway.ID) {
	for other, e := range s.expected.Range {
		if e.(expectation).expired() {
			s.expected.CompareAndDelete(other, e)
		}
	}
	s.expected.Store(n, expectation{chain: v.Chain.Hash(), awaited: len(v.awaited), since: time.Now()})
}

// expectationOf returns the zero expectation unless there is a current one.
func (s *Store) expectationOf(c *configSnapshot, n gateway.ID) (expectation, bool) {
	stored, _ := s.expected.Load(n)
	if e, ok := stored.(expectation); ok && e.current(&c.membership) {
		return e, true
	}
	return expectation{}, false
}

// Expects reports whether gateway n must be accepted as a member, even without an admission. That is so in two cases:
//
//   - This gateway awaits the data of a renewal, and all renewals in force list n.
//   - AcceptLineage, Expect or ExpectUnknown has accepted n. That ends with the next epoch, with the wait for a renewal, and with the
//     process. Outside such a wait it also ends once the store has a record of n, with SyncedWith, and after CatchUpTime.
func (s *Store) Expects(n gateway.ID) bool {
	c := s.config.Load()
	if c.expects(n) {
		return true
	}
	e, ok := s.expectationOf(c, n)
	return ok && !e.caughtUp && !e.expired() && c.standingOf(n) == standingUnknown
}

// SyncedWith tells the store that gateway n has sent all its data. It reports whether that has ended the expectation of n, whose lineage
// is then checked against the store at each use.
func (s *Store) SyncedWith(n gateway.ID) (ended bool) {
	c := s.config.Load()
	e, ok := s.expectationOf(c, n)
	if !ok || e.awaited > 0 {
		return false
	}
	e.caughtUp = true
	s.expected.Store(n, e)
	return c.standingOf(n) == standingUnknown
}

// Expect lets this gateway take the awaited data from gateway n, which has joined after the renewal. The caller vouches for n. The
// result is false if the gateway awaits nothing. The error may be ErrEvicted or ErrEpochChanged.
func (s *Store) Expect(ctx context.Context, n gateway.ID) (awaiting bool, err error) {
	err = s.viewMembership(func(txn snapshot, v *membership) error {
		if err := checkPin(ctx, txn); err != nil {
			return err
		}
		if awaiting = len(v.awaited) > 0; awaiting && v.evicted[n] != nil {
			return ErrEvicted
		} else if awaiting {
			s.expect(v, n)
		}
		return nil
	})
	return awaiting, err
}

// ExpectUnknown has the effect of a valid lineage of gateway n, for which the caller vouches. The result is false if the store has a
// record of n. The error may be ErrEpochChanged.
func (s *Store) ExpectUnknown(ctx context.Context, n gateway.ID) (expected bool, err error) {
	err = s.viewMembership(func(txn snapshot, v *membership) error {
		if err := checkPin(ctx, txn); err != nil {
			return err
		}
		s.expect(v, n)
		return nil
	})
	return err == nil && s.Expects(n), err
}
