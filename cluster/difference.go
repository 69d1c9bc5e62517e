package cluster

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"gatemesh/cluster/crdt"
	"gatemesh/internal/gateway"
)

// Values of Difference.Change.
const (
	ChangeAdded   = "added"
	ChangeRemoved = "removed"
	ChangeEdited  = "changed"
)

// Difference is an object with changes that another replica lacks. It has no value of any field. Gateways exchange it in CBOR.
type Difference struct {
	Kind    string     `cbor:"1,keyasint"`
	Name    string     `cbor:"2,keyasint"` // the ID if the object has no name
	Change  string     `cbor:"3,keyasint"`
	Fields  []string   `cbor:"4,keyasint,omitempty"` // sorted; only with ChangeEdited
	Revokes bool       `cbor:"5,keyasint,omitempty"` // see MissingRevocations
	By      gateway.ID `cbor:"6,keyasint"`           // the writer of the newest change
	At      time.Time  `cbor:"7,keyasint"`           // by that writer's clock
}

// Differences returns the objects with changes that a replica with the given digest lacks: first the revocations, and then the newest.
// The result omits the gateways' own records, such as the audit log and logins. At most 10,000 cells of objects are examined.
func (s *Store) Differences(digest []byte) (all []Difference, err error) {
	theirs, err := crdt.DecodeDigest(digest)
	if err != nil {
		return nil, err
	}
	err = s.View(func(txn snapshot) error {
		missing, cells := map[ref][]string{}, 0
		crdt.EachDot(txn, nil, theirs, func(r ref, field string) bool {
			if isObject(r, field) {
				missing[r] = append(missing[r], field)
				cells++
			}
			return cells < crdt.MaxMissing
		})
		for _, r := range sortedKeys(missing) {
			d, err := differenceOf(txn, r, missing[r])
			if err != nil {
				return err
			}
			all = append(all, d)
		}
		return nil
	})
	slices.SortStableFunc(all, func(a, b Difference) int {
		return cmp.Or(strings.Compare(flagText(b.Revokes), flagText(a.Revokes)), b.At.Compare(a.At), strings.Compare(a.Name, b.Name))
	})
	return all, err
}

// isObject reports whether a field belongs to something that administrators know.
func isObject(r ref, field string) bool {
	return hasFlag(r, field, revokes) || (!hasFlag(r, field, unreviewed) && r.Kind() != kindRemoval && r.Kind() != crdt.KindConflict)
}

// differenceOf describes the given fields of an entity.
func differenceOf(txn snapshot, r ref, fields []string) (Difference, error) {
	e, err := txn.Entity(r)
	if err != nil {
		return Difference{}, err
	}
	d := Difference{Kind: r.Kind(), Change: ChangeEdited}
	for _, field := range fields {
		c := e.Get(field)
		if c == nil {
			continue
		}
		d.Fields, d.Revokes = append(d.Fields, labelOf(r, field)), d.Revokes || (hasFlag(r, field, revokes) && isRevocation(r, e, c))
		if !c.Stamp.WallTime().Before(d.At) {
			d.By, d.At = c.Stamp.Replica.Node(), c.Stamp.WallTime()
		}
	}
	slices.Sort(d.Fields)
	d.Fields = slices.Compact(d.Fields)
	if slices.Contains(fields, existence) {
		d.Change, d.Fields = ChangeRemoved, nil
		if e.Alive() {
			d.Change = ChangeAdded
		}
	}
	d.Name, err = displayName(txn, r, e)
	return d, err
}

// displayName returns the name by which administrators know an entity, or else its ID. The result is one short line.
func displayName(txn snapshot, r ref, e *entity) (name string, err error) {
	switch name = titleOf(r, e); {
	case r.Kind() == kindOwner:
		name = decodeOwner(e).Name
	case isDevice(r) && !e.Alive():
		at := removalKind.ref(r.ID())
		record, err := txn.Entity(at)
		if err != nil {
			return "", err
		}
		name = titleOf(at, record)
	}
	if name = cmp.Or(name, currentRef(r, e).ID); !isPrintable(name) {
		name = "?"
	}
	return brief(name), nil
}
