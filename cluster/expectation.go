package cluster

import (
	"context"
	"maps"
	"sync"
	"time"

	"gatemesh/internal/epoch"
	"gatemesh/internal/gateway"
)

// CatchUpTime is how long a store that awaits no renewal expects a gateway.
const CatchUpTime = 10 * time.Minute

// maxExpectations limits the gateways that a store expects for their lineage. Any further gateway must present its lineage at each use.
const maxExpectations = 256

// An expectation lets a gateway connect while its admission is on the way. The gateway's data arrives in any order, so the departure of
// the anchor may come first, and the lineage then proves nothing any more. So an expectation outlasts its anchor, but only while the store
// catches up.
type expectation struct {
	chain    epoch.Hash
	awaited  int // number of awaited renewals
	expires  time.Time
	sponsors []gateway.ID // of the verified lineage; nil if an administrator vouches for the gateway
	caughtUp bool         // see SyncedWith
}

type expectations struct {
	mu  sync.Mutex // guards all
	all map[gateway.ID]expectation
}

// current reports whether e has not expired, and the store has neither learned of an epoch nor entered a renewal since e began.
func (e expectation) current(v *membership) bool {
	return e.awaited == len(v.awaited) && e.chain == v.Chain.Hash() && (e.awaited > 0 || time.Now().Before(e.expires))
}

// expect begins an expectation in the state v, and drops those that are not current.
func (s *Store) expect(v *membership, n gateway.ID, sponsors []gateway.ID) {
	e := expectation{chain: v.Chain.Hash(), awaited: len(v.awaited), expires: time.Now().Add(CatchUpTime), sponsors: sponsors}
	x := &s.expected
	x.mu.Lock()
	defer x.mu.Unlock()
	latest := &s.config.Load().membership
	e.caughtUp = sponsors != nil && x.all[n].caughtUp
	maps.DeleteFunc(x.all, func(other gateway.ID, e expectation) bool { return other == n || !e.current(latest) })
	if x.all == nil {
		x.all = map[gateway.ID]expectation{}
	}
	if sponsors == nil || len(x.all) < maxExpectations { // a thief must not keep an administrator from naming a gateway
		x.all[n] = e
	}
}

// Expects reports whether gateway n must be accepted as a member, even without an admission. That is so in two cases:
//
//   - This gateway awaits the data of a renewal, and all renewals in force list n.
//   - AcceptLineage, Expect or ExpectUnknown has accepted n. That ends with the next epoch, with the wait for a renewal, and with the
//     process. Outside such a wait it also ends once the store has a record of n, when this gateway removes the anchor of n, and after
//     CatchUpTime. After SyncedWith it lasts only as long as the anchor is a member.
func (s *Store) Expects(n gateway.ID) bool {
	c := s.config.Load()
	if c.expects(n) {
		return true
	}
	s.expected.mu.Lock()
	e, ok := s.expected.all[n]
	s.expected.mu.Unlock()
	if !ok || !e.current(&c.membership) || c.standingOf(n) != standingUnknown {
		return false
	}
	switch i, anchor := c.anchor(e.sponsors); anchor {
	case standingMember:
		return true
	case standingExcluded:
		return !e.caughtUp && c.entity(admissionRef(e.sponsors[i])).Get(fieldRemoved+s.node.String()) == nil
	default:
		return !e.caughtUp
	}
}

// SyncedWith tells the store that gateway n has sent all its data. That ends the catch-up from n. If n is admitted, it also ends the
// catch-up from every gateway that has presented a lineage. The result says whether Expects may have changed.
func (s *Store) SyncedWith(n gateway.ID) (ended bool) {
	c := s.config.Load()
	admitted := c.admissions()[n].valid
	s.expected.mu.Lock()
	defer s.expected.mu.Unlock()
	for other, e := range s.expected.all {
		if e.awaited == 0 && !e.caughtUp && (other == n || (admitted && e.sponsors != nil)) {
			e.caughtUp = true
			s.expected.all[other] = e
			ended = ended || c.standingOf(other) == standingUnknown
		}
	}
	return ended
}

// NextExpiry returns the earliest time after the given one at which an expectation expires, or the zero time if there is none.
func (s *Store) NextExpiry(after time.Time) (next time.Time) {
	s.expected.mu.Lock()
	defer s.expected.mu.Unlock()
	for _, e := range s.expected.all {
		if e.awaited == 0 && e.expires.After(after) && (next.IsZero() || e.expires.Before(next)) {
			next = e.expires
		}
	}
	return next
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
			s.expect(v, n, nil)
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
		s.expect(v, n, nil)
		return nil
	})
	return err == nil && s.Expects(n), err
}
