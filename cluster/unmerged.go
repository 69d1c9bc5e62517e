package cluster

import (
	"cmp"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
)

// earlyPurgeFormat is the data format from which gateways limit the removals that an entity keeps.
const earlyPurgeFormat = 3

// allPurgeEarly implements [crdt.Schema.AllPurgeEarly].
func (s *Store) allPurgeEarly(t *crdt.Tx) (bool, error) {
	return s.newTx(t).allUnderstand(earlyPurgeFormat)
}

// UnmergedObject is an object whose concurrent changes are too large together for this gateway to store. It may lack a
// restriction. So a device or a user is refused, and a rule, or a rule for a set, allows nothing.
type UnmergedObject struct {
	Kind string // as in Ref
	Noun string // what the audit log calls the kind
	Name string // the ID if the object has no name
}

// UnmergedObjects returns the objects that this gateway cannot merge. It goes on requesting their changes.
func (s *Store) UnmergedObjects() (all []UnmergedObject, err error) {
	for _, r := range s.Unmerged() {
		err := s.View(func(txn snapshot) error {
			e, err := txn.Entity(r)
			all = append(all, UnmergedObject{r.Kind(), nounOf(r), cmp.Or(titleOf(r, e), currentRef(r, e).ID)})
			return err
		})
		if err != nil {
			return nil, err
		}
	}
	return all, nil
}

// isUnmergedRule reports whether a stored rule, or a set that it names, is unmerged.
func (s *Store) isUnmergedRule(at ref, r model.Rule) bool {
	for _, end := range []model.Selector{r.From, r.To} {
		if end.Kind == model.SelectSet && s.IsUnmerged(setRef(end.Name)) {
			return true
		}
	}
	return s.IsUnmerged(at)
}
