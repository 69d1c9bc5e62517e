package cluster

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"gatemesh/cluster/crdt"
)

// KindNetwork is the Ref.Kind of a network, whose ID is its name. The whole definition is one field, so that concurrent changes
// cannot merge into an unvalidated network.
const KindNetwork = "network"

var networkKind = declare(kind{
	name: KindNetwork, idText: nameID,
	fields: []field{{name: fieldValue, flags: public | conflicts | revokes}, {name: "*", flags: revokes}},
})

// Network is a named range of addresses behind gateways.
type Network struct {
	Name     string
	Prefixes []netip.Prefix // prefixes in effect: not taken by another network, and not within the pool
	Via      []GatewayID    // the members that offer it
	Probe    netip.AddrPort // probe target; port 0: ICMP echo, else TCP; zero: no probe
	Routed   bool           // packets keep the device's address, instead of being masqueraded

	Routes   []netip.Prefix // the parts of Prefixes that are routed to Via, see route
	Shadowed []Overlap      // prefixes without effect, after changes on both sides of a partition
}

// Overlap describes a prefix that another network already has, or that is within the pool.
type Overlap struct {
	Prefix netip.Prefix
	With   string // such as `network "servers"`
	Other  netip.Prefix
}

// AllPrefixes returns the prefixes as they were written: those in effect, then the shadowed ones.
func (n Network) AllPrefixes() []netip.Prefix {
	all := append([]netip.Prefix{}, n.Prefixes...)
	for _, o := range n.Shadowed {
		all = append(all, o.Prefix)
	}
	return all
}

func networkRef(name string) ref { return networkKind.ref([]byte(name)) }

// encode returns words such as "10.99.0.0/24 via=ID probe=10.99.0.5:0 routed".
func (n Network) encode() []byte {
	b := []byte(joinPrefixes(n.Prefixes, " "))
	for _, via := range n.Via {
		b = fmt.Append(b, " via=", via.String())
	}
	if n.Probe.IsValid() {
		b = fmt.Append(b, " probe=", n.Probe.String())
	}
	if n.Routed {
		b = append(b, " routed"...)
	}
	return b
}

// decodeNetwork skips words that it does not know, and prefixes that no network may have.
func decodeNetwork(name string, value []byte) Network {
	n := Network{Name: name}
	for word := range strings.FieldsSeq(string(value)) {
		switch key, text, _ := strings.Cut(word, "="); key {
		case "via":
			if via, err := ParseNode(text); err == nil && len(n.Via) < MaxVia && !slices.Contains(n.Via, via) {
				n.Via = append(n.Via, via)
			}
		case "probe":
			n.Probe, _ = netip.ParseAddrPort(text)
		case "routed":
			n.Routed = true
		default:
			if p, err := netip.ParsePrefix(word); err == nil && unfitForNetwork(p) == "" && len(n.Prefixes) < MaxNetworkPrefixes {
				n.Prefixes = append(n.Prefixes, p)
			}
		}
	}
	if !n.contains(n.Probe.Addr()) {
		n.Probe = netip.AddrPort{}
	}
	n.Routed = n.Routed && !slices.ContainsFunc(n.Prefixes, IsDefaultRoute)
	return n
}

// contains reports whether a is a routable address within one of the prefixes.
func (n Network) contains(a netip.Addr) bool {
	return anyContains(n.Prefixes, a) && unfitPrefix(prefixAt(a, a.BitLen())) == ""
}

// Networks returns all networks, sorted by name. If two have the same prefix, the older one wins; the pool takes precedence over
// both. The result depends on networks, branches, gateways, admissions and the setting "pool".
func (s *Store) Networks() ([]Network, error) {
	all, pool, err := s.networksAfter(NetworkEdits{})
	if err != nil || len(all) == 0 {
		return nil, err
	}
	var gateways []Gateway
	if slices.ContainsFunc(all, func(n Network) bool { return slices.ContainsFunc(n.Prefixes, IsDefaultRoute) }) {
		if gateways, err = s.Gateways(); err != nil {
			return nil, err
		}
	}
	route(all, pool, s.branches.table.Load(), gateways)
	return all, nil
}

// NetworksWithoutRoutes is like Networks, but does not compute Routes, of which a default route can have thousands.
func (s *Store) NetworksWithoutRoutes() ([]Network, error) {
	all, _, err := s.networksAfter(NetworkEdits{})
	return all, err
}

// networksAfter returns the networks as edits would leave them, by name and without Routes. If there are any, it also returns
// the pool in use.
func (s *Store) networksAfter(edits NetworkEdits) (all []Network, pool Pool, err error) {
	err = s.viewMembership(func(txn snapshot, v *evictionEffects) error {
		all, err = v.networks(txn)
		return err
	})
	all = filter(all, func(n Network) bool { return !slices.Contains(edits.Remove, n.Name) })
	for _, n := range edits.Put {
		if i := slices.IndexFunc(all, func(o Network) bool { return o.Name == n.Name }); i >= 0 {
			all[i] = n
		} else {
			all = append(all, n)
		}
	}
	if err != nil || len(all) == 0 {
		return nil, pool, err
	}
	if pool, err = s.PoolInUse(); err != nil {
		return nil, pool, err
	}
	shadow(all, pool.All())
	slices.SortFunc(all, func(a, b Network) int { return strings.Compare(a.Name, b.Name) })
	return all, pool, nil
}

// route computes each network's Routes: its Prefixes minus the pool and the longer prefixes of other networks and branches. A
// default route gets everything not routed elsewhere. That includes the Reserved prefixes of branches, whose traffic would
// otherwise leave with a different public address. It excludes gateway addresses, so that administrators reach them while its
// exits are down.
func route(networks []Network, pool Pool, branches *branchTable, gateways []Gateway) {
	taken := slices.Concat(pool.All(), branches.prefixes, branches.reserved)
	for _, n := range networks {
		taken = append(taken, n.Prefixes...)
	}
	forNamed, elsewhere := NewRanges(taken), pool.All()
	for i, n := range networks {
		networks[i].Routes = forNamed.Remaining(filter(n.Prefixes, func(p netip.Prefix) bool { return !IsDefaultRoute(p) }))
		elsewhere = append(elsewhere, networks[i].Routes...)
	}
	for _, b := range branches.all {
		elsewhere = append(elsewhere, b.Networks...)
	}
	for _, g := range gateways {
		for _, a := range slices.Concat(g.addresses(), g.Further) {
			elsewhere = append(elsewhere, prefixAt(a, a.BitLen()))
		}
	}
	forDefault := NewRanges(elsewhere)
	for i, n := range networks {
		networks[i].Routes = append(n.Routes, forDefault.Remaining(filter(n.Prefixes, IsDefaultRoute))...)
	}
}

// networks returns the networks as they were written, the oldest first, without the gateways that have departed.
func (v *evictionEffects) networks(s source) (all []Network, err error) {
	created := map[string]uint64{}
	err = crdt.EachIn(s, KindNetwork, func(id []byte, e *entity) (err error) {
		if !e.Alive() || checkName(string(id)) != nil {
			return nil
		}
		n := decodeNetwork(string(id), e.Value(fieldValue))
		n.Via = filter(n.Via, func(via GatewayID) bool {
			gone, failed := v.departed(s, via)
			err = cmp.Or(err, failed)
			return !gone
		})
		all, created[n.Name] = append(all, n), e.Generation()
		return err
	})
	slices.SortStableFunc(all, func(a, b Network) int { return cmp.Compare(created[a.Name], created[b.Name]) })
	return all, err
}

// shadow moves to Shadowed the prefixes that are within the pool or belong to an earlier network.
func shadow(all []Network, pool []netip.Prefix) {
	for i := range all {
		n := &all[i]
		n.Prefixes = filter(n.Prefixes, func(p netip.Prefix) bool {
			o, found := findOverlap(p, all[:i], pool)
			if found {
				n.Shadowed = append(n.Shadowed, o)
			}
			return !found
		})
	}
}

func findOverlap(p netip.Prefix, networks []Network, pool []netip.Prefix) (Overlap, bool) {
	if i := slices.IndexFunc(pool, func(q netip.Prefix) bool { return Covers(q, p) }); i >= 0 {
		return Overlap{p, "the address pool", pool[i]}, true
	}
	for _, n := range networks {
		if i := slices.Index(n.Prefixes, p); i >= 0 {
			return Overlap{p, fmt.Sprintf("network %q", n.Name), n.Prefixes[i]}, true
		}
	}
	return Overlap{}, false
}

// networks is like evictionEffects.networks, but includes this transaction's changes.
func (t *tx) networks() ([]Network, error) {
	v, err := readEvictionEffects(t)
	if err != nil {
		return nil, err
	}
	return v.networks(t)
}

// overlappingNetwork returns the first network that has a prefix within p, and whether there is one.
func (t *tx) overlappingNetwork(p netip.Prefix) (Overlap, bool, error) {
	all, err := t.networks()
	for _, n := range all {
		if i := slices.IndexFunc(n.Prefixes, func(q netip.Prefix) bool { return Covers(p, q) }); i >= 0 {
			return Overlap{p, fmt.Sprintf("network %q", n.Name), n.Prefixes[i]}, true, err
		}
	}
	return Overlap{}, false, err
}
