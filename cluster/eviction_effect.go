package cluster

import (
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"maps"
	"slices"

	"gatemesh/cluster/crdt"
)

// evictionEffects holds the effective evictions and removals.
type evictionEffects struct {
	// Evictions by evicted gateway. If a gateway was evicted several times, the known writes are the union.
	evicted map[GatewayID]Eviction
	// All effective evictions, including repeated evictions of one gateway.
	counted []Eviction
	// Hashes of all evictions, even ignored ones, sorted. Only a gateway that received an eviction can know its hash.
	hashes []uint64
	// The stamps of the removals of gateways that were not evicted.
	removed map[GatewayID]crdt.Stamp
}

// cachedEffects caches the effects for one version of the admissions.
type cachedEffects struct {
	version uint64
	evictionEffects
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
		return fn(txn, &j.evictionEffects)
	})
}

// raiseAdmissionsVersion invalidates the cached effects when an admission changes. The version is part of the same
// transaction, so no reader combines a new state with old effects.
func (t *tx) raiseAdmissionsVersion() error {
	n, err := crdt.ReadNumber(t, metaAdmissionsVersion)
	t.SetNumber(metaAdmissionsVersion, n+1)
	return err
}

// readEvictionEffects computes which evictions are effective. It processes them in stamp order and skips those that earlier ones
// invalidate. So neither an evicted gateway nor the gateways that it admitted can evict in return.
func readEvictionEffects(s source) (evictionEffects, error) {
	v := evictionEffects{evicted: map[GatewayID]Eviction{}}
	type written struct {
		Eviction
		c *cell
	}
	var all []written
	var hashes []uint64
	removals := map[GatewayID][]cell{}
	err := crdt.EachIn(s, kindAdmission, func(id []byte, e *entity) error {
		if len(id) != len(GatewayID{}) || !hasEviction(e) && !hasRemoval(e) {
			return nil
		}
		for i := range e.Cells {
			if isRemoval(&e.Cells[i]) {
				removals[GatewayID(id)] = append(removals[GatewayID(id)], e.Cells[i])
			}
			x, ok := decodeEviction(GatewayID(id), &e.Cells[i])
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

// with returns v merged with the known writes of o, another eviction of the same gateway.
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

// hash identifies the set of all evictions and which of them are effective. It is nil if there are none.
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

// unseenAtEviction reports whether c was written by an evicted gateway and not known when it was evicted. c may be
// nil.
func (v *evictionEffects) unseenAtEviction(c *cell) bool {
	if c == nil {
		return false
	}
	x, evicted := v.evicted[c.Stamp.Replica.Node()]
	return evicted && x.unseenAtEviction(c)
}

// ignored reports whether a cell about members, keys or passwords is ignored: its writer was evicted and the write
// was not known then, or its writer's own admission is invalid, even if it has left since. c may be nil.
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
func (v *evictionEffects) departed(s source, n GatewayID) (bool, error) {
	_, removed := v.removed[n]
	if _, evicted := v.evicted[n]; evicted || removed {
		return true, nil
	}
	e, err := s.Entity(admissionRef(n))
	return err == nil && e.Get(fieldLeft) != nil, err
}

// memberAdmission returns the admission of a gateway and whether it is valid. It returns the zero Admission if the
// gateway has departed, or was never admitted.
func (v *evictionEffects) memberAdmission(s source, n GatewayID) (Admission, bool, error) {
	if gone, err := v.departed(s, n); err != nil || gone {
		return Admission{}, false, err
	}
	return v.admissionOf(s, n)
}

// admissionOf returns the admission of a gateway, even if the gateway has left or was evicted, and whether it is
// valid.
//
// Each eviction must either list the gateway as trusted, or have been known to the writer of the admission. If no eviction lists
// the gateway, that writer must be the gateway itself, a valid member, or an evicted gateway whose evictor already had this
// admission. Gateways that only admitted each other are not members.
func (v *evictionEffects) admissionOf(s source, n GatewayID) (Admission, bool, error) {
	var first Admission
	for seen := map[GatewayID]bool{}; !seen[n]; {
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
			if first = a; len(v.counted) == 0 {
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

// screen checks gateway n against the evictions. passes means that none suspends it, listed that in addition at least one lists
// it as trusted. known is the evictions that its admission names.
func (v *evictionEffects) screen(n GatewayID, known []uint64) (listed, passes bool) {
	for _, x := range v.counted {
		if x.suspends(n, known) {
			return false, false
		}
		listed = listed || x.trusted[n]
	}
	return listed, true
}

// suspends reports whether the eviction suspends gateway n, whose admission names the known evictions. An eviction that cannot be
// read suspends nobody.
func (v *Eviction) suspends(n GatewayID, known []uint64) bool {
	return v.trusted != nil && !v.trusted[n] && !slices.Contains(known, v.hash)
}

// inCompromisedPeriod reports whether a cell may have been written with an evicted gateway's secrets: its writer had not seen the
// eviction, and its stamp is after Eviction.Since, or after the eviction if Since is zero. If Since is set, the evicted
// gateway's own stamps are not trusted. known is the evictions that the writer had seen.
func (v *evictionEffects) inCompromisedPeriod(c *cell, known []uint64) bool {
	return slices.ContainsFunc(v.counted, func(x Eviction) bool {
		late := !c.Stamp.WallTime().Before(cmp.Or(x.Since, x.At))
		return !slices.Contains(known, x.hash) && (late || !x.Since.IsZero() && c.Stamp.Replica.Node() == x.Node)
	})
}

// each calls fn for every gateway that has not departed, by node.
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

// admissionNodes returns the nodes of all admissions, valid or not, sorted.
func admissionNodes(s source) (all []GatewayID) {
	found := map[ref]struct{}{}
	s.ListRefs(kindAdmission, found)
	for _, r := range slices.Sorted(maps.Keys(found)) {
		if len(r.ID()) == len(GatewayID{}) {
			all = append(all, GatewayID(r.ID()))
		}
	}
	return all
}

// admittedNodes implements [crdt.Schema.Members].
func admittedNodes(s source) (departed map[GatewayID]bool, err error) {
	v, err := readEvictionEffects(s)
	if err != nil {
		return nil, err
	}
	departed = map[GatewayID]bool{}
	return departed, crdt.EachIn(s, kindAdmission, func(id []byte, e *entity) (err error) {
		if _, ok := decodeAdmission(id, e); ok {
			departed[GatewayID(id)], err = v.departed(s, GatewayID(id))
		}
		return err
	})
}
