package crdt

import (
	"bytes"
	"fmt"
	"maps"
	"slices"
	"time"
)

// fieldAck is the only field of an entity of KindAck. The entity's ID is a node, and only that node writes it.
const fieldAck = "have"

// ack is a member's acknowledgement.
type ack struct {
	replica      ReplicaID // dot of the cell, with seq; zero if the member never acknowledged
	seq          uint64
	time         uint64 // hybrid time of the cell
	acknowledged Vector // the member has every write up to here, or one that supersedes it
	excluded     []exclusion
	rolledBack   []exclusion // members that are still awaited, but must do a full sync
	departed     bool        // left, removed or evicted
}

// exclusion records that tombstones are purged without waiting for a member that has departed or was absent for too long. It
// ends when the member acknowledges the cell that holds the exclusion; the member then knows that it needs a full sync.
type exclusion struct {
	node    GatewayID
	replica ReplicaID
	seq     uint64
}

// ends reports whether the acknowledgement ends an exclusion.
func (a ack) ends(o exclusion) bool { return a.acknowledged[o.replica] >= o.seq }

// exclusionOf returns the exclusion of a member, if there is one.
func (a ack) exclusionOf(n GatewayID) (exclusion, bool) {
	i := slices.IndexFunc(a.excluded, func(o exclusion) bool { return o.node == n })
	if i < 0 {
		return exclusion{}, false
	}
	return a.excluded[i], true
}

// wireAck is the value of an acknowledgement in CBOR.
type wireAck struct {
	Acknowledged WireDigest      `cbor:"1,keyasint"`
	Excluded     []wireExclusion `cbor:"2,keyasint,omitempty"` // sorted by node
	RolledBack   []wireExclusion `cbor:"3,keyasint,omitempty"` // sorted by node
}

type wireExclusion struct {
	_       struct{} `cbor:",toarray"`
	Node    []byte
	Replica []byte // empty: Replica and Seq are those of the enclosing cell
	Seq     uint64
}

func ackRef(n GatewayID) Ref { return RefOf(KindAck, n[:]) }

// decodeAck reads an acknowledgement. A malformed one counts as empty.
func decodeAck(e *Entity) ack {
	c := e.Get(fieldAck)
	if c == nil {
		return ack{}
	}
	a := ack{replica: c.Stamp.Replica, seq: c.Seq, time: c.Stamp.Time}
	var w wireAck
	if Decoder.Unmarshal(c.Value, &w) != nil {
		return a
	}
	v, err := w.Acknowledged.Vector()
	if err != nil {
		return a
	}
	a.acknowledged, a.excluded, a.rolledBack = v, a.decodeExclusions(w.Excluded), a.decodeExclusions(w.RolledBack)
	return a
}

func (a ack) decodeExclusions(all []wireExclusion) (out []exclusion) {
	for _, o := range all {
		switch {
		case len(o.Node) != len(GatewayID{}):
		case len(o.Replica) == 0:
			out = append(out, exclusion{GatewayID(o.Node), a.replica, a.seq})
		case len(o.Replica) == len(ReplicaID{}):
			out = append(out, exclusion{GatewayID(o.Node), ReplicaID(o.Replica), o.Seq})
		}
	}
	return out
}

func (a ack) encode() ([]byte, error) {
	w := wireAck{Acknowledged: a.acknowledged.Wire(0), Excluded: encodeExclusions(a.excluded), RolledBack: encodeExclusions(a.rolledBack)}
	b, err := Encoder.Marshal(w)
	if err != nil {
		return nil, fmt.Errorf("encode acknowledgement: %w", err)
	}
	return b, nil
}

func encodeExclusions(all []exclusion) (out []wireExclusion) {
	slices.SortFunc(all, func(a, b exclusion) int { return bytes.Compare(a.node[:], b.node[:]) })
	for _, o := range all {
		e := wireExclusion{Node: o.node[:], Seq: o.seq}
		if o.seq > 0 {
			e.Replica = o.replica[:]
		}
		out = append(out, e)
	}
	return out
}

// members returns all admitted gateways with their acknowledgements, including uncommitted ones of t.
func (s *Store) members(t *Tx) (members, error) {
	departed, err := s.schema.Members(t)
	if err != nil {
		return nil, err
	}
	all := members{}
	for n, gone := range departed {
		e, err := t.Entity(ackRef(n))
		if err != nil {
			return nil, err
		}
		a := decodeAck(e)
		a.departed = gone
		all[n] = a
	}
	return all, nil
}

// acknowledge writes this replica's acknowledgement if it has none yet, if there are unacknowledged tombstones, if a
// member is to be excluded, or if force is set. A maxAbsence of zero excludes nobody.
func (s *Store) acknowledge(t *Tx, maxAbsence time.Duration, force bool) error {
	return s.acknowledgeWith(t, nil, maxAbsence, force)
}

// acknowledgeWith is like acknowledge, but also marks members as rolled back.
func (s *Store) acknowledgeWith(t *Tx, rolledBack map[GatewayID]struct{}, maxAbsence time.Duration, force bool) error {
	all, err := s.members(t)
	if err != nil {
		return err
	}
	own, admitted := all[s.node]
	if !admitted {
		return nil
	}
	have, awaited := s.acknowledgeableVector(), all.awaited()
	old := uint64(0)
	if age := uint64(maxAbsence.Milliseconds()) << 16; maxAbsence > 0 && age < t.Time {
		old = t.Time - age
	}
	wanted, out := force || own.seq == 0 || !slices.Contains(awaited, s.node), map[GatewayID]exclusion{}
	err = s.eachTombstone(func(m tombstone) bool {
		if m.cells[0].Generation >= t.Time {
			m.capBelow(have) // our clock would create a generation below this one
			return true
		}
		wanted = wanted || !m.covered(own.acknowledged)
		for _, n := range awaited {
			late := all[n].departed || m.cells[0].Stamp.Time < old
			if n != s.node && late && !m.covered(all[n].acknowledged) {
				out[n], wanted = exclusion{node: n}, true
			}
		}
		return true
	})
	if err != nil {
		return err
	}
	for _, n := range awaited { // exclude members whose last writes never arrived
		if a := all[n]; n != s.node && a.seq > 0 && s.heads[a.replica].Seq < a.seq && a.time < old {
			out[n], wanted = exclusion{node: n}, true
		}
	}
	if !wanted {
		return nil
	}
	for _, o := range own.excluded { // keep exclusions until the members return
		if a, ok := all[o.node]; ok && !a.ends(o) {
			out[o.node] = o
		}
	}
	toSync := map[GatewayID]exclusion{}
	for _, o := range own.rolledBack {
		if a, ok := all[o.node]; ok && !a.ends(o) {
			toSync[o.node] = o
		}
	}
	for n := range rolledBack {
		toSync[n] = exclusion{node: n}
	}
	return s.writeAck(t, ack{acknowledged: have, excluded: slices.Collect(maps.Values(out)), rolledBack: slices.Collect(maps.Values(toSync))})
}

// noteRollback detects a member whose disk was rolled back: two of its acknowledgements are concurrent. Other members may have
// purged tombstones based on the lost acknowledgement, and the member's next one may hide that.
func (t *Tx) noteRollback(r Ref, e *Entity, c Cell, taken bool, gone []Cell) {
	if r.Kind() != KindAck || c.Field != fieldAck || len(r.ID()) != len(GatewayID{}) {
		return
	}
	unseen := slices.ContainsFunc(gone, func(g Cell) bool { return !c.saw(&g) })
	if by := e.Get(fieldAck); !taken && by != nil {
		unseen = !bytes.Equal(by.Raw, c.Raw) && !by.saw(&c)
	}
	if !unseen {
		return
	}
	if t.rolledBack == nil {
		t.rolledBack = map[GatewayID]struct{}{}
	}
	t.rolledBack[GatewayID(r.ID())] = struct{}{}
}

// syncRolledBack triggers a full sync of rolled-back members. This replica marks itself as restored; other members are marked in
// our acknowledgement.
func (s *Store) syncRolledBack(t *Tx) error {
	if len(t.rolledBack) == 0 {
		return nil
	}
	nodes := t.rolledBack
	t.rolledBack = nil
	if _, ok := nodes[s.node]; ok {
		s.markRestored(t)
		delete(nodes, s.node)
	}
	if len(nodes) == 0 {
		return nil
	}
	s.log.Warn("peers restored from an older disk; sending a full sync", "gateways", len(nodes))
	return s.acknowledgeWith(t, nodes, 0, true)
}

func (s *Store) writeAck(t *Tx, a ack) error {
	value, err := a.encode()
	if err != nil {
		return err
	}
	return t.Put(ackRef(s.node), fieldAck, value)
}

// maxEmptyReplicas limits the replicas without stored cells in an acknowledgement.
const maxEmptyReplicas = 512

// acknowledgeableVector returns the vector for our acknowledgement. It includes replicas whose cells are all gone
// here, since other members may still have them.
func (s *Store) acknowledgeableVector() Vector {
	v := vectorOf(s.heads)
	return withEmptyReplicas(v, s.heads, min(maxReplicas, len(v)+maxEmptyReplicas))
}

// withEmptyReplicas adds replicas without stored cells to a vector, up to limit entries.
func withEmptyReplicas(v Vector, heads map[ReplicaID]Head, limit int) Vector {
	for _, a := range slices.SortedFunc(maps.Keys(heads), compareReplicas) {
		if h := heads[a]; h.Seq > 0 && h.Cells == 0 && len(v) < limit {
			v[a] = h.Seq
		}
	}
	return v
}
