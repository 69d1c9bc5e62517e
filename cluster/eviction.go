package cluster

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"gatemesh/cluster/crdt"
	"gatemesh/internal/gateway"
)

// An eviction is a field of an admission, named after the evicting gateway. Its value records the time of the eviction and the
// "known writes": those writes of the evicted gateway that the evicting gateway had received by then.
//
// Members refuse connections from an evicted gateway. But further writes of that gateway can still arrive through a member that has
// not seen the eviction yet. Every replica ignores such a late write if it concerns members, evictions, keys or passwords. Without
// this rule, the evicted gateway could admit new members on its side of a partition, and they would stay members. All other late
// writes take effect and are listed for review. They cannot be undone, because the values that they overwrote are gone.

// Eviction permanently ends a gateway's membership.
type Eviction struct {
	Node gateway.ID
	Name string // at the time of its admission
	By   gateway.ID
	At   time.Time // to the millisecond
	// Since is the earliest time of compromise, as given by the administrator; zero if not given.
	Since       time.Time
	at          crdt.Stamp
	knownWrites crdt.Vector
	trusted     map[gateway.ID]bool // see wireEviction.Trusted; nil: unknown
	hash        uint64              // of the cell that holds the eviction
}

// wireEviction is the value of an eviction in CBOR.
type wireEviction struct {
	At          int64           `cbor:"1,keyasint"` // Unix milliseconds
	KnownWrites crdt.WireDigest `cbor:"2,keyasint"` // vector of the evicted gateway's writes
	// Trusted lists the gateways that stay members. These are all gateways known to the evicting gateway, except those that
	// joined at or after the time in the Since field. Any unlisted gateway may have joined with the stolen key, and must be
	// readmitted by a member that has seen the eviction.
	Trusted [][]byte `cbor:"3,keyasint"`
	Since   int64    `cbor:"4,keyasint,omitempty"` // Unix milliseconds
	Salt    []byte   `cbor:"5,keyasint,omitempty"` // random, so that nobody can guess the hash of the cell
}

// decodeEviction decodes the eviction of gateway n from cell c; ok is false if c is not an eviction. An eviction with a malformed
// value still evicts n. Its knownWrites is then empty, so every write of n is treated as made after the eviction.
func decodeEviction(n gateway.ID, c *cell) (v Eviction, ok bool) {
	by, isEviction := strings.CutPrefix(c.Field, fieldEvicted)
	v = Eviction{Node: n, By: c.Stamp.Replica.Node(), At: c.Stamp.WallTime(), at: c.Stamp, hash: c.Hash(admissionRef(n))}
	if !isEviction || by != v.By.String() || v.By == n {
		return v, false
	}
	var w wireEviction
	if decoder.Unmarshal(c.Value, &w) != nil {
		return v, true
	}
	v.At = time.UnixMilli(w.At).UTC()
	if w.Since != 0 {
		v.Since = time.UnixMilli(w.Since).UTC()
	}
	if known, err := w.KnownWrites.Vector(); err == nil {
		v.knownWrites = known
	}
	if w.Trusted != nil {
		v.trusted = map[gateway.ID]bool{}
	}
	for _, b := range w.Trusted {
		if len(b) == len(gateway.ID{}) {
			v.trusted[gateway.ID(b)] = true
		}
	}
	return v, true
}

// unseenAtEviction reports whether c, a write of the evicted gateway, is missing from the eviction's known writes.
func (v *Eviction) unseenAtEviction(c *cell) bool { return c.Seq > v.knownWrites[c.Stamp.Replica] }

// EvictAndRotateKeys ends a gateway's membership, regardless of concurrent writes. It may return an error that wraps
// ErrNotFound.
//
// It creates a new key of each kind in the same transaction. The old cluster keys become invalid at once. The old gossip keys
// become invalid when all present members have the new gossip key. Old WireGuard keys stay valid until they are retired.
//
// The parameter since, if not zero, is the earliest time of compromise. Other gateways that joined at or after that time are
// suspended, and get no new key until a member readmits them. If this gateway itself joined after that time, it cannot tell when
// the others joined, so it suspends them all.
//
// The secrets of invalid keys are overwritten afterwards, since they may be too many for one transaction.
func (s *Store) EvictAndRotateKeys(ctx context.Context, n gateway.ID, since time.Time) error {
	var ended []SharedKey
	err := s.update(ctx, func(t *tx) error {
		done, err := s.evict(t, n, since)
		if err != nil || !done {
			return err
		}
		v, r, err := t.keyring()
		if err != nil || len(r.Keys)+len(r.Former) == 0 {
			return err
		}
		kinds := r.KindsToReplace()
		if _, used, err := readAuthorityKey(t, &v); err != nil {
			return err
		} else if used {
			kinds = append(kinds, authorityKey)
		}
		_, ended, err = s.replaceKeys(t, &v, &r, kinds...)
		return err
	})
	if err == nil {
		s.deleteSecrets(ctx, ended)
	}
	return err
}

// evict writes the eviction of n. It returns false if n is already evicted.
func (s *Store) evict(t *tx, n gateway.ID, since time.Time) (done bool, err error) {
	v, err := readEvictionEffects(t)
	if err != nil {
		return false, err
	}
	e, err := t.Entity(admissionRef(n))
	if err != nil {
		return false, err
	}
	if _, ok := decodeAdmission(n[:], e); !ok || n == s.node {
		return false, fmt.Errorf("gateway %s: %w", n, ErrNotFound)
	}
	if _, evicted := v.evicted[n]; evicted {
		return false, nil
	}
	var known crdt.Vector // empty for a suspended gateway, so that its writes stay ignored
	_, valid, err := v.admissionOf(t, n)
	if valid {
		known, err = s.KnownWritesOf(t.Tx, n)
	}
	if err != nil {
		return false, err
	}
	w := wireEviction{At: s.now().UnixMilli(), KnownWrites: known.Wire(0), Salt: make([]byte, 16)}
	_, _ = io.ReadFull(s.random, w.Salt) // never fails, crypto/rand
	if !since.IsZero() {
		w.Since = max(since.UnixMilli(), 1)
	}
	if w.Trusted, err = t.trustedGateways(&v, n, since); err != nil {
		return false, err
	}
	value, err := encoder.Marshal(w)
	if err != nil {
		return false, fmt.Errorf("encode eviction: %w", err)
	}
	return true, t.Put(admissionRef(n), fieldEvicted+s.node.String(), value)
}

// trustedGateways returns wireEviction.Trusted for the eviction of n. It includes gateways that have left, so that what they
// wrote stays valid.
func (t *tx) trustedGateways(v *evictionEffects, n gateway.ID, since time.Time) ([][]byte, error) {
	all := [][]byte{}
	for _, other := range admissionNodes(t) {
		a, valid, err1 := v.admissionOf(t, other)
		seen, err2 := crdt.ReadNumber(t, crdt.KeyAt(atFirstSeen, other[:])) // own record of when it joined; a.At may be forged
		if err := cmp.Or(err1, err2); err != nil {
			return nil, err
		}
		late := !since.IsZero() && max(a.At.UnixMilli(), int64(seen)) >= since.UnixMilli() && other != t.Replica.Node()
		if _, evicted := v.evicted[other]; valid && !late && !evicted && other != n {
			all = append(all, other[:])
		}
	}
	return all, nil
}

// Evicted returns the eviction of a gateway, and whether there is one.
func (s *Store) Evicted(n gateway.ID) (v Eviction, ok bool, err error) {
	err = s.viewMembership(func(_ snapshot, all *evictionEffects) error {
		v, ok = all.evicted[n]
		return nil
	})
	return v, ok, err
}

// Evictions returns all evictions, the newest first.
func (s *Store) Evictions() ([]Eviction, error) {
	var all []Eviction
	err := s.viewMembership(func(_ snapshot, v *evictionEffects) error {
		all = slices.SortedFunc(maps.Values(v.evicted), func(a, b Eviction) int {
			return cmp.Or(b.At.Compare(a.At), bytes.Compare(a.Node[:], b.Node[:]))
		})
		return nil
	})
	return all, err
}

// Suspended returns the gateways that must be readmitted to be members, sorted by ID. An eviction suspends every gateway
// that it does not list as trusted. The exception is a gateway that was admitted, or readmitted, by a member that had
// already seen the eviction.
func (s *Store) Suspended() (all []Admission, err error) {
	err = s.viewMembership(func(txn snapshot, v *evictionEffects) error {
		return v.each(txn, func(a Admission, valid bool) {
			if !valid {
				all = append(all, a)
			}
		})
	})
	return all, err
}

// ExclusionCause identifies the eviction or removal that excludes gateway n from the cluster. The result "subject" is the gateway
// that was evicted or removed: either n itself, or the gateway whose eviction suspended n. The result "by" is the gateway that
// issued the eviction or removal. The result "ok" is false if n is a member, or if no single eviction or removal is the cause.
func (s *Store) ExclusionCause(n gateway.ID) (subject, by gateway.ID, ok bool, err error) {
	err = s.viewMembership(func(txn snapshot, v *evictionEffects) error {
		if x, evicted := v.evicted[n]; evicted {
			subject, by, ok = n, x.By, true
			return nil
		}
		if at, removed := v.removed[n]; removed {
			subject, by, ok = n, at.Replica.Node(), true
			return nil
		}
		a, valid, err := v.admissionOf(txn, n)
		if err != nil || valid {
			return err
		}
		for _, x := range v.counted { // pick the newest, which n is least likely to have seen
			if x.suspends(n, a.knownEvictions) {
				subject, by, ok = x.Node, x.By, true
			}
		}
		return nil
	})
	return subject, by, ok, err
}

// WrittenEntity lists, for review, the fields of one entity whose current values were written by a given gateway.
type WrittenEntity struct {
	Ref    Ref
	Name   string    // "" if it has none
	Fields []string  // sorted; the entry "" means that the gateway created or deleted the entity
	At     time.Time // time of the newest write, by the writer's clock
	// Suspect is set in two cases. Either the write was unknown when the gateway was evicted, and arrived later through another
	// gateway. Or the gateway's admission is invalid.
	Suspect bool
}

// maxWrittenEntities limits a review.
const maxWrittenEntities = 1000

// WritesBy lists the entities with current cells that gateway n wrote at or after the given time. Suspect cells are included
// regardless of their time. The result is sorted newest first, and has at most 1000 entities. It omits the audit log and what
// the gateway wrote about itself.
func (s *Store) WritesBy(n gateway.ID, since time.Time) ([]WrittenEntity, error) {
	found := map[ref]*WrittenEntity{}
	err := s.viewMembership(func(txn snapshot, v *evictionEffects) (err error) {
		var last ref
		var e *entity // the entity that was read last; a transaction's cells of one entity are adjacent
		crdt.EachDot(txn, n[:], nil, func(r ref, field string) bool {
			if (string(r.ID()) == string(n[:]) && kindOf(r).automatic) || hasFlag(r, field, unreviewed) {
				return true
			}
			if r != last {
				if e, err = crdt.ReadEntity(txn, r); err != nil {
					return false
				}
				last = r
			}
			c := e.Get(field)
			var beyond bool
			if beyond, err = v.ignored(txn, c); err != nil || c == nil || (!beyond && c.Stamp.WallTime().Before(since)) {
				return err == nil
			}
			w := found[r]
			if w == nil {
				w = &WrittenEntity{Ref: currentRef(r, e), Name: titleOf(r, e)}
				found[r] = w
			}
			w.Fields, w.Suspect = append(w.Fields, labelOf(r, field)), w.Suspect || beyond
			if at := c.Stamp.WallTime(); at.After(w.At) {
				w.At = at
			}
			return true
		})
		return err
	})
	all := make([]WrittenEntity, 0, len(found))
	for _, w := range found {
		slices.Sort(w.Fields)
		all = append(all, *w)
	}
	slices.SortFunc(all, func(a, b WrittenEntity) int {
		return cmp.Or(b.At.Compare(a.At), strings.Compare(a.Ref.Kind, b.Ref.Kind), strings.Compare(a.Ref.ID, b.Ref.ID))
	})
	return all[:min(len(all), maxWrittenEntities)], err
}

// evictionEffects holds the effective evictions and removals.
type evictionEffects struct {
	// Evictions, keyed by the evicted gateway. If a gateway was evicted several times, its entry has the union of the known
	// writes.
	evicted map[gateway.ID]Eviction
	// All effective evictions, including repeated evictions of one gateway.
	counted []Eviction
	// Hashes of all evictions, even ignored ones, sorted. Only a gateway that received an eviction can know its hash.
	hashes []uint64
	// The stamps of the removals of gateways that were not evicted.
	removed map[gateway.ID]crdt.Stamp
}

// cachedEffects caches the effects for one version of the admissions.
type cachedEffects struct {
	version uint64
	effects evictionEffects
}

// viewMembership reads one committed state together with its eviction effects.
func (s *Store) viewMembership(fn func(txn snapshot, v *evictionEffects) error) error {
	return s.View(func(txn snapshot) error {
		version, err := crdt.ReadNumber(txn, metaAdmissionsVersion)
		if err != nil {
			return err
		}
		j := s.effects.Load()
		if j == nil || j.version != version {
			v, err := readEvictionEffects(txn)
			if err != nil {
				return err
			}
			j = &cachedEffects{version, v}
			s.effects.Store(j)
		}
		return fn(txn, &j.effects)
	})
}

// raiseAdmissionsVersion invalidates the cached effects when an admission changes. The version is part of the same
// transaction, so no reader combines a new state with old effects.
func (t *tx) raiseAdmissionsVersion() error {
	n, err := crdt.ReadNumber(t, metaAdmissionsVersion)
	t.SetNumber(metaAdmissionsVersion, n+1)
	return err
}

// readEvictionEffects computes which evictions are effective. It processes the evictions in stamp order, and skips any that an
// earlier eviction invalidates. So neither an evicted gateway nor the gateways that it admitted can retaliate with an eviction
// of their own.
func readEvictionEffects(s source) (evictionEffects, error) {
	v := evictionEffects{evicted: map[gateway.ID]Eviction{}}
	type written struct {
		Eviction
		c *cell
	}
	var all []written
	var hashes []uint64
	removals := map[gateway.ID][]cell{}
	err := crdt.EachIn(s, kindAdmission, func(id []byte, e *entity) error {
		if len(id) != len(gateway.ID{}) || (!hasEviction(e) && !hasRemoval(e)) {
			return nil
		}
		for i := range e.Cells {
			if isRemoval(&e.Cells[i]) {
				removals[gateway.ID(id)] = append(removals[gateway.ID(id)], e.Cells[i])
			}
			x, ok := decodeEviction(gateway.ID(id), &e.Cells[i])
			if !ok {
				continue
			}
			if a, ok := decodeAdmission(id, e); ok {
				x.Name = a.Name
			}
			all = append(all, written{x, &e.Cells[i]})
			hashes = append(hashes, x.hash)
		}
		return nil
	})
	if err != nil {
		return v, err
	}
	slices.SortFunc(all, func(a, b written) int { return a.at.Compare(b.at) })
	for _, x := range all {
		ignored, err := v.ignored(s, x.c)
		if err != nil {
			return v, err
		}
		if ignored {
			continue
		}
		v.counted = append(v.counted, x.Eviction)
		first, again := v.evicted[x.Node]
		if !again {
			v.evicted[x.Node] = x.Eviction
			continue
		}
		v.evicted[x.Node] = first.with(&x.Eviction)
	}
	slices.Sort(hashes)
	v.hashes = hashes
	err = v.addRemovals(s, removals)
	return v, err
}

// with returns a copy of v that also includes the known writes of o, another eviction of the same gateway.
func (v Eviction) with(o *Eviction) Eviction {
	known := maps.Clone(o.knownWrites)
	for a, seq := range v.knownWrites {
		if known == nil {
			known = crdt.Vector{}
		}
		known[a] = max(known[a], seq)
	}
	v.knownWrites = known
	return v
}

// hash returns a hash that covers all stored evictions and also records which of them are effective. It returns nil if there are no
// evictions.
func (v *evictionEffects) hash() []byte {
	if len(v.hashes) == 0 {
		return nil
	}
	b := []byte("gatemesh evictions v1\x00")
	for _, p := range v.hashes {
		b = binary.BigEndian.AppendUint64(b, p)
	}
	for _, x := range v.counted { // an eviction may become effective when its writer is readmitted
		b = binary.BigEndian.AppendUint64(b, x.hash)
	}
	h := sha256.Sum256(b)
	return h[:16]
}

// unseenAtEviction reports whether c was written by an evicted gateway and is missing from the eviction's known writes. c
// may be nil.
func (v *evictionEffects) unseenAtEviction(c *cell) bool {
	if c == nil {
		return false
	}
	x, evicted := v.evicted[c.Stamp.Replica.Node()]
	return evicted && x.unseenAtEviction(c)
}

// ignored reports whether a cell about members, keys or passwords must be ignored. A cell of an evicted gateway is
// ignored if it is missing from the eviction's known writes. A cell of any other gateway is ignored if that gateway's
// admission is invalid, even if the gateway has since left. The cell may be nil.
func (v *evictionEffects) ignored(s source, c *cell) (bool, error) {
	if c == nil || len(v.evicted) == 0 {
		return false, nil
	}
	by := c.Stamp.Replica.Node()
	if _, evicted := v.evicted[by]; evicted {
		return v.unseenAtEviction(c), nil
	}
	_, valid, err := v.admissionOf(s, by)
	return !valid, err
}

// departed reports whether a gateway was a member and has left, or was removed or evicted.
func (v *evictionEffects) departed(s source, n gateway.ID) (bool, error) {
	_, removed := v.removed[n]
	if _, evicted := v.evicted[n]; evicted || removed {
		return true, nil
	}
	e, err := s.Entity(admissionRef(n))
	return err == nil && e.Get(fieldLeft) != nil, err
}

// memberAdmission returns the admission of a gateway and whether it is valid. It returns the zero Admission if the
// gateway has departed, or was never admitted.
func (v *evictionEffects) memberAdmission(s source, n gateway.ID) (Admission, bool, error) {
	if gone, err := v.departed(s, n); err != nil || gone {
		return Admission{}, false, err
	}
	return v.admissionOf(s, n)
}

// admissionOf returns the admission of a gateway, even if the gateway has left or was evicted, and whether the admission is valid.
//
// Suppose that gateway B wrote the admission of gateway A. The admission is invalid if an eviction suspends A. An eviction suspends
// A unless it lists A as trusted, or B knew the eviction when it wrote the admission.
//
// If no eviction suspends A, the first case that applies decides. If an eviction lists A as trusted, or if A admitted itself, the
// admission is valid. If B was evicted, the admission is valid only if it is among the known writes of B's eviction. Otherwise the
// admission is valid only if B's own admission is valid. So gateways that only admitted each other are not members.
func (v *evictionEffects) admissionOf(s source, n gateway.ID) (Admission, bool, error) {
	var first Admission
	for seen := map[gateway.ID]bool{}; !seen[n]; {
		seen[n] = true
		e, err := s.Entity(admissionRef(n))
		if err != nil {
			return Admission{}, false, err
		}
		a, ok := decodeAdmission(n[:], e)
		if len(seen) == 1 {
			if !ok {
				return Admission{}, false, nil
			}
			first = a
			if len(v.counted) == 0 {
				return first, true, nil
			}
		}
		if !ok { // the sponsor has no admission
			break
		}
		c := e.Get(fieldAdmission)
		by := c.Stamp.Replica.Node()
		if listed, passes := v.screen(n, a.knownEvictions); listed || !passes || by == n {
			return first, passes, nil
		}
		if _, evicted := v.evicted[by]; evicted {
			return first, !v.unseenAtEviction(c), nil
		}
		n = by
	}
	return first, false, nil
}

// screen checks gateway n against the evictions. The parameter "known" holds the hashes of the evictions recorded in n's admission.
// The result "passes" is true if no eviction suspends n. The result "listed" is true if, in addition, at least one eviction lists n as
// trusted.
func (v *evictionEffects) screen(n gateway.ID, known []uint64) (listed, passes bool) {
	for _, x := range v.counted {
		if x.suspends(n, known) {
			return false, false
		}
		listed = listed || x.trusted[n]
	}
	return listed, true
}

// suspends reports whether the eviction suspends gateway n. The parameter known holds the hashes of the evictions recorded in
// n's admission. An eviction that cannot be decoded suspends nobody.
func (v *Eviction) suspends(n gateway.ID, known []uint64) bool {
	return v.trusted != nil && !v.trusted[n] && !slices.Contains(known, v.hash)
}

// inCompromisedPeriod reports whether a cell may have been written with an evicted gateway's secrets. The parameter known holds the
// hashes of the evictions that the cell's writer had seen; only the other evictions are checked. The compromised period of an
// eviction begins at Eviction.Since or, if that is zero, at the time of the eviction. If Eviction.Since is set, every cell of the
// evicted gateway itself is in the period, because that gateway may have forged its stamps.
func (v *evictionEffects) inCompromisedPeriod(c *cell, known []uint64) bool {
	return slices.ContainsFunc(v.counted, func(x Eviction) bool {
		late := !c.Stamp.WallTime().Before(cmp.Or(x.Since, x.At))
		return !slices.Contains(known, x.hash) && (late || (!x.Since.IsZero() && c.Stamp.Replica.Node() == x.Node))
	})
}

// each calls fn for every gateway that has not departed, in order of gateway ID.
func (v *evictionEffects) each(s source, fn func(a Admission, valid bool)) error {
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
	s.ListRefs(kindAdmission, found)
	for _, r := range slices.Sorted(maps.Keys(found)) {
		if len(r.ID()) == len(gateway.ID{}) {
			all = append(all, gateway.ID(r.ID()))
		}
	}
	return all
}

// admittedNodes implements [crdt.Schema.Members].
func admittedNodes(s source) (departed map[gateway.ID]bool, err error) {
	v, err := readEvictionEffects(s)
	if err != nil {
		return nil, err
	}
	departed = map[gateway.ID]bool{}
	return departed, crdt.EachIn(s, kindAdmission, func(id []byte, e *entity) (err error) {
		if _, ok := decodeAdmission(id, e); ok {
			departed[gateway.ID(id)], err = v.departed(s, gateway.ID(id))
		}
		return err
	})
}
