package cluster

import (
	"bytes"
	"cmp"
	"crypto/rand"
	"crypto/sha256"
	"maps"
	"slices"
	"strings"

	"gatemesh/cluster/crdt"
	"gatemesh/internal/epoch"
	"gatemesh/internal/gateway"
)

// membership says who is a member in one state of the store. No reader has to ask whether a cell counts: what an
// evicted gateway wrote after its eviction does not stay in the store (see package crdt). But a renewal ends what was
// valid before it. So admissions, keys, passwords and grants name the renewals under which they were written.
type membership struct {
	crdt.Epochs
	evicted   map[gateway.ID]*epoch.Epoch
	removed   map[gateway.ID]crdt.Stamp // without the gateways that were also evicted, or are forgotten
	forgotten map[gateway.ID]gateway.ID // see readForgotten and isForgotten

	renewals         []*epoch.Epoch // in force, except the cluster's first epoch, which ends nothing
	entered, awaited []*epoch.Epoch // see EpochStatus
	// marks has a value for each of the renewals that this gateway has entered. An excluded gateway cannot compute a
	// mark.
	marks map[epoch.ID][]byte
}

func readMembership(s source) (membership, error) {
	epochs, err := crdt.ReadEpochs(s)
	if err != nil {
		return membership{}, err
	}
	forgotten, err := readForgotten(s)
	if err != nil {
		return membership{}, err
	}
	return membershipUnder(epochs, forgotten, s)
}

// membershipUnder is readMembership for a source whose epochs and forgotten gateways are known.
func membershipUnder(epochs crdt.Epochs, forgotten map[gateway.ID]gateway.ID, s source) (v membership, err error) {
	v.Epochs = epochs
	v.forgotten = forgotten
	v.evicted = v.Chain.Evictions()
	v.removed = map[gateway.ID]crdt.Stamp{}
	v.marks = map[epoch.ID][]byte{}
	v.entered = v.Entered()
	v.awaited = v.Awaited()
	v.renewals = filter(v.Chain.Renewals(), func(e *epoch.Epoch) bool { return len(e.Parents) > 0 })
	for _, r := range v.renewals {
		if secret, ok := v.SecretOf(r); ok {
			mark := secret.Derive("mark")
			v.marks[r.ID] = mark[:16]
		}
	}
	return v, crdt.EachIn(s, KindAdmission, func(id []byte, e *entity) error {
		if len(id) != len(gateway.ID{}) {
			return nil
		}
		n := gateway.ID(id)
		if v.evicted[n] != nil || v.isBaseSource(n) || v.isForgotten(n) {
			return nil
		}
		for i := range e.Cells {
			if isRemoval(&e.Cells[i]) || isFinalDeletion(id, &e.Cells[i]) {
				v.removed[n] = e.Cells[i].Stamp
			}
		}
		return nil
	})
}

// awaitingMark is the mark while this gateway awaits a renewal. Nothing is stored with it, so nothing is valid
// meanwhile.
var awaitingMark = []byte(rand.Text())

// mark returns the value with which a key, a password, a grant or a directory is stored, and without which it is no
// longer valid. It is nil until the first renewal.
func (v *membership) mark() []byte {
	switch {
	case len(v.awaited) > 0:
		return awaitingMark
	case len(v.renewals) == 0:
		return nil
	}
	sum := sha256.Sum256(bytes.Join(v.allMarks(), nil))
	return sum[:16]
}

// currentMark returns the mark for a credential that the transaction writes, or ErrAwaitingEpoch.
func (t *tx) currentMark() ([]byte, error) {
	v, err := t.membership()
	if err == nil && len(v.awaited) > 0 {
		return nil, ErrAwaitingEpoch
	}
	return v.mark(), err
}

// markSeparator precedes the mark at the end of a value.
const markSeparator = "\x00"

// marked returns a value with the current mark appended, or ErrAwaitingEpoch.
func (t *tx) marked(value string) (string, error) {
	mark, err := t.currentMark()
	if mark != nil {
		value += markSeparator + string(mark)
	}
	return value, err
}

// unmarked reverses tx.marked. If the value lacks the current mark, the result is the value itself, and valid is false.
func (v *membership) unmarked(value string) (plain string, valid bool) {
	if v.mark() == nil {
		return value, true
	}
	return strings.CutSuffix(value, markSeparator+string(v.mark()))
}

func (v *membership) allMarks() [][]byte {
	return slices.SortedFunc(maps.Values(v.marks), bytes.Compare)
}

// lists reports whether a gateway is a member according to every renewal in force. A gateway that a renewal does not
// list needs an admission with the renewal's mark.
func (v *membership) lists(n gateway.ID, marks [][]byte) bool {
	return !slices.ContainsFunc(v.renewals, func(r *epoch.Epoch) bool {
		mark, entered := v.marks[r.ID]
		return !r.Lists(n) &&
			!(entered && slices.ContainsFunc(marks, func(t []byte) bool { return bytes.Equal(t, mark) }))
	})
}

// isBaseSource reports whether this gateway awaits a base, and may get it from gateway n. The local cells about n may be
// a thief's then, and must not keep n away.
func (v *membership) isBaseSource(n gateway.ID) bool {
	return len(v.awaited) > 0 && v.evicted[n] == nil && v.lists(n, nil)
}

// departed reports whether a gateway was a member and has left, or was removed or evicted.
func (v *membership) departed(s source, n gateway.ID) (bool, error) {
	if _, removed := v.removed[n]; removed || v.evicted[n] != nil || v.isForgotten(n) {
		return true, nil
	}
	e, err := s.Entity(admissionRef(n))
	return err == nil && e.Get(fieldLeft) != nil && !v.isBaseSource(n), err
}

// memberAdmission returns the admission of a gateway and whether it is valid. It returns the zero Admission if the
// gateway has departed, or was never admitted.
func (v *membership) memberAdmission(s source, n gateway.ID) (Admission, bool, error) {
	if gone, err := v.departed(s, n); err != nil || gone {
		return Admission{}, false, err
	}
	return v.admissionOf(s, n)
}

// admissionOf returns the admission of a gateway, even if the gateway has departed, and whether the renewals let it
// stand.
func (v *membership) admissionOf(s source, n gateway.ID) (Admission, bool, error) {
	e, err := s.Entity(admissionRef(n))
	if err != nil {
		return Admission{}, false, err
	}
	a, ok := decodeAdmission(n[:], e)
	return a, ok && v.lists(n, a.marks), nil
}

// each calls fn for every gateway that has not departed, in order of gateway ID.
func (v *membership) each(s source, fn func(a Admission, valid bool)) error {
	for _, n := range admissionNodes(s) {
		a, valid, err := v.memberAdmission(s, n)
		if err != nil {
			return err
		}
		if a.Key != nil {
			fn(a, valid)
		}
	}
	return nil
}

// admissionNodes returns the sorted IDs of all gateways that have an admission, valid or not.
func admissionNodes(s source) (all []gateway.ID) {
	found := map[ref]struct{}{}
	s.ListRefs(KindAdmission, found)
	for _, r := range slices.Sorted(maps.Keys(found)) {
		if len(r.ID()) == len(gateway.ID{}) {
			all = append(all, gateway.ID(r.ID()))
		}
	}
	return all
}

// admittedNodes implements [crdt.Schema.Members].
func (s *Store) admittedNodes(from source) (departed map[gateway.ID]bool, err error) {
	v, err := s.config.Load().membershipOf(from)
	if err != nil {
		return nil, err
	}
	departed = map[gateway.ID]bool{}
	return departed, crdt.EachIn(from, KindAdmission, func(id []byte, e *entity) (err error) {
		if _, ok := decodeAdmission(id, e); ok {
			departed[gateway.ID(id)], err = v.departed(from, gateway.ID(id))
		}
		return err
	})
}

// Suspended returns the gateways that must be readmitted to be members, sorted by ID. A renewal suspends every gateway
// that it does not list, until a member that has entered the renewal admits that gateway.
func (s *Store) Suspended() (all []Admission) {
	c := s.config.Load()
	for _, n := range admissionNodes(c) {
		if a, known := c.admissions()[n]; known && !a.valid {
			all = append(all, a.Admission)
		}
	}
	return all
}

// RemovedGateways returns the gateways that were removed and are not forgotten yet, the latest removal first.
func (s *Store) RemovedGateways() []gateway.ID {
	removed := s.config.Load().removed
	return slices.SortedFunc(maps.Keys(removed), func(a, b gateway.ID) int {
		return cmp.Or(removed[b].Compare(removed[a]), a.Compare(b))
	})
}

// Exclusion is the reason for which a gateway is not a member.
type Exclusion struct {
	By    gateway.ID // the gateway that issued the epoch, or wrote the removal
	Epoch epoch.ID   // zero for a removal
}

// ExclusionOf returns the eviction, removal or suspension of gateway n. The result ok is false if there is none.
func (s *Store) ExclusionOf(n gateway.ID) (x Exclusion, ok bool) {
	c := s.config.Load()
	if at, removed := c.removed[n]; removed {
		return Exclusion{By: at.Replica.Node()}, true
	}
	a, _ := decodeAdmission(n[:], c.entity(admissionRef(n)))
	by := c.evicted[n]
	i := slices.IndexFunc(c.renewals, func(r *epoch.Epoch) bool { return !r.Lists(n) })
	if by == nil && i >= 0 && !c.lists(n, a.marks) {
		by = c.renewals[i]
	}
	if c.evicted[n] == nil && c.isForgotten(n) {
		return Exclusion{By: c.forgotten[n]}, true
	}
	if by == nil {
		return Exclusion{}, false
	}
	return Exclusion{by.IssuerID(), by.ID}, true
}
