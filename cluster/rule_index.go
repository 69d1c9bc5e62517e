package cluster

import (
	"net/netip"
	"sync/atomic"

	"github.com/gaissmai/bart"

	"gatemesh/cluster/crdt"
)

// ruleIndex tracks the addresses that rules name, so that a new device does not inherit the access granted to an address. It is
// in memory only; loadRuleIndex builds it.
type ruleIndex struct {
	named  atomic.Pointer[namedPrefixes]
	byRule map[string][]netip.Prefix // by ID; only the committer changes it
}

// namedPrefixes is the immutable set of prefixes that rules name.
type namedPrefixes struct{ prefixes bart.Table[netip.Prefix] }

// singlesOut returns a prefix by which a rule names the address specifically. pool is the allocation prefix of the address's
// family. A prefix that covers all of pool does not count, because its rule applies to every new device. n may be nil.
func (n *namedPrefixes) singlesOut(a netip.Addr, pool netip.Prefix) (_ netip.Prefix, ok bool) {
	if n == nil {
		return netip.Prefix{}, false
	}
	p, ok := n.prefixes.Lookup(a)
	return p, ok && (p.Bits() > pool.Bits() || !p.Contains(pool.Addr()))
}

// NamedByRules returns a function that reports whether a rule names an address, alone or in a prefix that does not cover the
// whole allocation prefix. Such an address is never allocated. Errors: those of Pool.
func (s *Store) NamedByRules() (func(netip.Addr) bool, error) {
	pool, err := s.Pool()
	if err != nil {
		return nil, err
	}
	named := s.ruleIndex.named.Load()
	return func(a netip.Addr) bool {
		prefix := pool.Prefixes[0]
		if a.Is6() {
			prefix = pool.ULA
		}
		_, is := named.singlesOut(a, prefix)
		return is
	}, nil
}

func (s *Store) loadRuleIndex() error {
	x := &s.ruleIndex
	x.byRule = map[string][]netip.Prefix{}
	err := s.Each(KindRule, func(id []byte, e *entity) error {
		x.note(id, e)
		return nil
	})
	x.publish()
	return err
}

// follow updates the index with the rules changed by a commit.
func (x *ruleIndex) follow(changes []crdt.ChangedEntity) {
	stale := false
	for _, c := range changes {
		if !isDevice(c.Ref) && c.Ref.Kind() == KindRule {
			x.note(c.Ref.ID(), c.Shown)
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
	if e == nil || !e.Alive() {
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
			n.prefixes.Insert(p, p.Masked())
		}
	}
	x.named.Store(n)
}
