package cluster

import (
	"errors"
	"iter"
	"slices"

	"gatemesh/cluster/crdt"
	"gatemesh/internal/gateway"
)

// A gateway that is restored from a backup admits itself, and so begins a copy of the cluster. The gateways that join
// the copy descend from it through their sponsors. The backup's members are still in the copy's data, but belong to the
// original. The difference ends when one of them becomes the restored gateway's sponsor.

// Side says whether another gateway belongs to the same copy of the cluster as this gateway.
type Side int

const (
	// OwnSide is the side of every gateway, unless this gateway belongs to a copy.
	OwnSide Side = iota
	// OriginalSide is the side of a present or former member of the cluster from which this gateway's copy was made.
	OriginalSide
	// UnknownSide is the side of a gateway of which this gateway's copy has no admission.
	UnknownSide
)

// SideOf returns the side of gateway n.
func (s *Store) SideOf(n gateway.ID) Side {
	c := s.config.Load()
	root, ok := c.rootOf(s.node)
	if !ok {
		return OwnSide
	}

	if _, known := decodeAdmission(n[:], c.entity(admissionRef(n))); known {
		if c.predates(n, root) {
			return OriginalSide
		}
		return OwnSide
	}

	// The cluster's first gateway has admitted itself too, but nobody is older.
	if slices.ContainsFunc(admissionNodes(c), func(other gateway.ID) bool { return c.predates(other, root) }) {
		return UnknownSide
	}
	return OwnSide
}

// ancestry yields the admissions of n, of its sponsor, and so on, as far as they are known. It includes former members.
func (c *configSnapshot) ancestry(n gateway.ID) iter.Seq[Admission] {
	return func(yield func(Admission) bool) {
		seen := map[gateway.ID]bool{} // a gateway may have admitted its own sponsor again
		for at := n; !seen[at]; {
			seen[at] = true
			a, ok := decodeAdmission(at[:], c.entity(admissionRef(at)))
			if !ok || !yield(a) {
				return
			}
			at = a.Sponsor
		}
	}
}

// rootOf returns the admission in the ancestry of n by which a gateway has admitted itself.
func (c *configSnapshot) rootOf(n gateway.ID) (root Admission, ok bool) {
	for a := range c.ancestry(n) {
		if a.isByItself() {
			return a, true
		}
	}
	return root, false
}

func (a Admission) isByItself() bool { return a.Sponsor == gateway.IDOf(a.Key) }

// predates reports whether gateway n descends from a member that is older than root, and not from root itself.
func (c *configSnapshot) predates(n gateway.ID, root Admission) bool {
	older := false
	for a := range c.ancestry(n) {
		if a.Key.Equal(root.Key) {
			return false
		}
		older = older || a.At.Before(root.At)
	}
	return older
}

// ErrOtherCopy says that a backup was made in a restored copy of the cluster, which this gateway's side has not admitted.
var ErrOtherCopy = errors.New("the backup was made in a restored copy of this cluster")

// CheckOwnSide returns ErrOtherCopy if a part of a backup has the admission of a restored gateway that the store does not
// know. Merging that backup would admit the copy, with all that it has removed.
func (s *Store) CheckOwnSide(part []byte) error {
	cells, err := crdt.DecodeCells(part)
	if err != nil {
		return err
	}

	for _, p := range cells {
		if p.Ref.Kind() != KindAdmission || p.Cell.Field != fieldAdmission {
			continue
		}

		a, ok := decodeAdmission(p.Ref.ID(), &entity{Cells: []cell{p.Cell}})
		if !ok || !a.isByItself() {
			continue
		}

		if known, _ := s.Admitted(a.Sponsor); known.Key == nil && !s.Departed(a.Sponsor) {
			return ErrOtherCopy
		}
	}
	return nil
}
