package cluster

import (
	"net/netip"
	"sync/atomic"

	"github.com/gaissmai/bart"
)

// ruleIndex knows the addresses that rules name, so that no new device gets what a rule gives to an address. It is in memory
// only; loadRuleIndex builds it.
type ruleIndex struct {
	named  atomic.Pointer[namedPrefixes]
	byRule map[string][]netip.Prefix // by ID; only the committer changes it
}

// namedPrefixes has the length of each prefix that a rule names. It does not change.
type namedPrefixes struct{ lengths bart.Table[int] }

// singlesOut reports whether a rule names an address, or a part of the pool's prefix that contains it. A rule for all of that
// prefix treats every device alike. n may be nil.
func (n *namedPrefixes) singlesOut(a netip.Addr, pool netip.Prefix) bool {
	if n == nil {
		return false
	}
	bits, ok := n.lengths.Lookup(a)
	return ok && bits > pool.Bits()
}

func (s *Store) loadRuleIndex() error {
	x := &s.ruleIndex
	x.byRule = map[string][]netip.Prefix{}
	err := s.eachEntity(KindRule, func(id []byte, e *entity) error {
		x.note(id, e)
		return nil
	})
	x.publish()
	return err
}

// follow notes the rules of a commit.
func (x *ruleIndex) follow(changes []changedEntity) {
	stale := false
	for _, c := range changes {
		if !c.ref.isDevice() && c.ref.kind() == KindRule {
			x.note(c.ref.id(), c.shown)
			stale = true
		}
	}
	if stale {
		x.publish()
	}
}

// note records the prefixes of a rule. e may be nil.
func (x *ruleIndex) note(id []byte, e *entity) {
	delete(x.byRule, string(id))
	if e == nil || !e.alive() {
		return
	}
	r, _ := decodeRule(KindRule, id, e)
	for _, end := range []Selector{r.From, r.To} {
		if end.Kind == SelectPrefix {
			x.byRule[string(id)] = append(x.byRule[string(id)], end.Prefix)
		}
	}
}

func (x *ruleIndex) publish() {
	n := new(namedPrefixes)
	for _, prefixes := range x.byRule {
		for _, p := range prefixes {
			n.lengths.Insert(p, p.Bits())
		}
	}
	x.named.Store(n)
}
