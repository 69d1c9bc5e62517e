package epoch

import (
	"maps"
	"slices"
)

// graph holds epochs with their ancestry. The position of an epoch is its index in vertices, and is greater than those
// of its ancestors. Positions depend on the order of arrival, so they never leave the package.
type graph struct {
	vertices []vertex
	at       map[ID]int
	signing  []int // the positions of the epochs that have Signers, ascending
}

type vertex struct {
	*Epoch
	past set // the epoch and its ancestors
}

// clone returns a graph to which the caller may add epochs.
func (g *graph) clone() *graph {
	at := maps.Clone(g.at)
	if at == nil {
		at = map[ID]int{}
	}
	return &graph{slices.Clone(g.vertices), at, slices.Clone(g.signing)}
}

// pastOf returns the given epochs and their ancestors. The result ok is false unless the graph has all the given
// epochs.
func (g *graph) pastOf(ids []ID) (past set, ok bool) {
	for _, id := range ids {
		i, ok := g.at[id]
		if !ok {
			return set{}, false
		}
		past = past.union(g.vertices[i].past)
	}
	return past, true
}

// ancestors returns the ancestors of an epoch that is to be added. Only an empty graph takes a first epoch.
func (g *graph) ancestors(e *Epoch) (set, error) {
	past, ok := g.pastOf(e.Parents)
	switch {
	case !ok:
		return set{}, ErrMissingParent
	case len(e.Parents) == 0 && len(g.vertices) > 0:
		return set{}, ErrOtherCluster
	}
	return past, nil
}

// add adds an epoch with its ancestors, and returns the new vertex.
func (g *graph) add(e *Epoch, ancestors set) vertex {
	i := len(g.vertices)
	g.vertices = append(g.vertices, vertex{e, ancestors.with(i)})
	g.at[e.ID] = i
	if len(e.Signers) > 0 {
		g.signing = append(g.signing, i)
	}
	return g.vertices[i]
}

// only returns the graph of a selection that contains its own ancestors.
func (g *graph) only(selection set) *graph {
	if selection.len() == len(g.vertices) {
		return g
	}
	some := new(graph).clone()
	for i, n := range g.vertices {
		if selection.has(i) {
			ancestors, _ := some.pastOf(n.Parents)
			some.add(n.Epoch, ancestors)
		}
	}
	return some
}

// where returns the positions of the epochs with a property, ascending.
func (g *graph) where(has func(*Epoch) bool) (positions []int) {
	for i, n := range g.vertices {
		if has(n.Epoch) {
			positions = append(positions, i)
		}
	}
	return positions
}

// latest returns those candidates within a set from which no other such candidate descends. The candidates are
// ascending.
func (g *graph) latest(candidates []int, within set) (found []*Epoch) {
	var followed set
	for _, i := range slices.Backward(candidates) {
		if i < followed.full*wordSize {
			break
		}
		if within.has(i) && !followed.has(i) {
			found = append(found, g.vertices[i].Epoch)
			followed = followed.union(g.vertices[i].past)
		}
	}
	return found
}
