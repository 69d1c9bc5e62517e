package cluster

import (
	"context"
	"maps"
	"sync"
	"time"

	"gatemesh/internal/epoch"
	"gatemesh/internal/gateway"
)

// CatchUpTime is how long a provisional membership lasts in a store that awaits no renewal.
const CatchUpTime = 10 * time.Minute

// maxProvisional limits the gateways that are provisional members because of their lineage. Any further gateway must present its
// lineage at each use.
const maxProvisional = 256

// A provisionalMember is a gateway that may connect while its admission is on the way. The gateway's data arrives in any order, so the
// departure of the anchor may come first, and the lineage then proves nothing any more. So a provisional membership outlasts its anchor,
// but only while the store catches up.
type provisionalMember struct {
	chain    epoch.Hash
	awaited  int // number of awaited renewals
	expires  time.Time
	sponsors []gateway.ID // of the verified lineage; nil if an administrator vouches for the gateway
	caughtUp bool         // see SyncedWith
}

type provisionalMembers struct {
	mu  sync.Mutex // guards all
	all map[gateway.ID]provisionalMember
}

// current reports whether e has not expired, and the store has neither learned of an epoch nor entered a renewal since e began.
func (e provisionalMember) current(v *membership) bool {
	return e.awaited == len(v.awaited) && e.chain == v.Chain.Hash() && (e.awaited > 0 || time.Now().Before(e.expires))
}

// acceptProvisionally makes n a provisional member in the state v, and drops the provisional members that are not current.
func (s *Store) acceptProvisionally(v *membership, n gateway.ID, sponsors []gateway.ID) {
	e := provisionalMember{chain: v.Chain.Hash(), awaited: len(v.awaited), expires: time.Now().Add(CatchUpTime), sponsors: sponsors}
	x := &s.provisional
	x.mu.Lock()
	defer x.mu.Unlock()
	latest := &s.config.Load().membership
	e.caughtUp = sponsors != nil && x.all[n].caughtUp
	maps.DeleteFunc(x.all, func(other gateway.ID, e provisionalMember) bool { return other == n || !e.current(latest) })
	if x.all == nil {
		x.all = map[gateway.ID]provisionalMember{}
	}
	if sponsors == nil || len(x.all) < maxProvisional { // a thief must not keep an administrator from naming a gateway
		x.all[n] = e
	}
}

// IsProvisional reports whether gateway n must be accepted as a member, even without an admission. That is so in two cases:
//
//   - This gateway awaits the data of a renewal, and all renewals in force list n.
//   - AcceptLineage, VouchForSource or VouchForUnknown has accepted n. That ends with the next epoch, with the wait for a renewal, and
//     with the process. Outside such a wait it also ends once the store has a record of n, when this gateway removes the anchor of n,
//     and after CatchUpTime. After SyncedWith it lasts only as long as the anchor is a member.
func (s *Store) IsProvisional(n gateway.ID) bool {
	c := s.config.Load()
	if c.isBaseSource(n) {
		return true
	}
	s.provisional.mu.Lock()
	e, ok := s.provisional.all[n]
	s.provisional.mu.Unlock()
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
// catch-up from every gateway that has presented a lineage. The result says whether IsProvisional may have changed.
func (s *Store) SyncedWith(n gateway.ID) (ended bool) {
	c := s.config.Load()
	admitted := c.admissions()[n].valid
	s.provisional.mu.Lock()
	defer s.provisional.mu.Unlock()
	for other, e := range s.provisional.all {
		if e.awaited == 0 && !e.caughtUp && (other == n || (admitted && e.sponsors != nil)) {
			e.caughtUp = true
			s.provisional.all[other] = e
			ended = ended || c.standingOf(other) == standingUnknown
		}
	}
	return ended
}

// NextExpiry returns the earliest time after the given one at which a provisional membership expires, or the zero time if there is none.
func (s *Store) NextExpiry(after time.Time) (next time.Time) {
	s.provisional.mu.Lock()
	defer s.provisional.mu.Unlock()
	for _, e := range s.provisional.all {
		if e.awaited == 0 && e.expires.After(after) && (next.IsZero() || e.expires.Before(next)) {
			next = e.expires
		}
	}
	return next
}

// VouchForSource lets this gateway take the awaited data from gateway n, which has joined after the renewal. The caller vouches for n. The
// result is false if the gateway awaits nothing. The error may be ErrEvicted or ErrEpochChanged.
func (s *Store) VouchForSource(ctx context.Context, n gateway.ID) (awaiting bool, err error) {
	err = s.viewMembership(func(txn snapshot, v *membership) error {
		if err := checkPin(ctx, txn); err != nil {
			return err
		}
		awaiting = len(v.awaited) > 0
		if awaiting && v.evicted[n] != nil {
			return ErrEvicted
		} else if awaiting {
			s.acceptProvisionally(v, n, nil)
		}
		return nil
	})
	return awaiting, err
}

// VouchForUnknown has the effect of a valid lineage of gateway n, for which the caller vouches. The result is false if the store has a
// record of n. The error may be ErrEpochChanged.
func (s *Store) VouchForUnknown(ctx context.Context, n gateway.ID) (accepted bool, err error) {
	err = s.viewMembership(func(txn snapshot, v *membership) error {
		if err := checkPin(ctx, txn); err != nil {
			return err
		}
		s.acceptProvisionally(v, n, nil)
		return nil
	})
	return err == nil && s.IsProvisional(n), err
}
