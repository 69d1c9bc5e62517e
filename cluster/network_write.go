package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
)

// Limits of networks.
const (
	MaxNamedNetworks   = 256
	MaxNetworkPrefixes = 32 // of one network
	MaxVia             = 64 // gateways that offer one network
)

// NetworkError explains why a network change is rejected.
type NetworkError struct {
	Name, Reason string
	Advice       string // what to do instead
}

func (e *NetworkError) Error() string { return fmt.Sprintf("network %q %s", e.Name, e.Reason) }

// Refusal implements [Refusal].
func (e *NetworkError) Refusal() (code, hint string) { return "invalid", e.Advice }

// notForNetworks lists the ranges that routers do not forward (RFC 6890).
var notForNetworks = []struct {
	prefix netip.Prefix
	what   string
}{
	{netip.MustParsePrefix("0.0.0.0/8"), "unspecified"},
	{netip.MustParsePrefix("127.0.0.0/8"), "loopback"},
	{netip.MustParsePrefix("169.254.0.0/16"), "link-local"},
	{netip.MustParsePrefix("224.0.0.0/4"), "multicast"},
	{netip.MustParsePrefix("255.255.255.255/32"), "broadcast"},
	{netip.MustParsePrefix("::1/128"), "loopback"},
	{netip.MustParsePrefix("::/128"), "unspecified"},
	{netip.MustParsePrefix("::ffff:0:0/96"), "IPv4-mapped"},
	{netip.MustParsePrefix("fe80::/10"), "link-local"},
	{netip.MustParsePrefix("ff00::/8"), "multicast"},
}

// unfitForNetwork is like unfitPrefix, but allows a default route, as networks behind gateways do.
func unfitForNetwork(p netip.Prefix) string {
	if IsDefaultRoute(p) && p == p.Masked() {
		return ""
	}
	return unfitPrefix(p)
}

// unfitPrefix returns why a prefix is invalid for a branch, or "" if it is valid.
func unfitPrefix(p netip.Prefix) string {
	switch {
	case !p.IsValid():
		return "is not a prefix"
	case p.Bits() == 0:
		return "is the default route"
	case p != p.Masked():
		return "has host bits, want " + p.Masked().String()
	}
	for _, r := range notForNetworks {
		if r.prefix.Overlaps(p) {
			return "has " + r.what + " addresses"
		}
	}
	return ""
}

// check validates a network in isolation.
func (n Network) check() error {
	switch {
	case len(n.Prefixes) == 0 || len(n.Prefixes) > MaxNetworkPrefixes:
		return &LimitError{What: "number of prefixes", Got: len(n.Prefixes), Min: 1, Max: MaxNetworkPrefixes}
	case len(n.Via) > MaxVia:
		return &LimitError{What: "number of gateways", Got: len(n.Via), Max: MaxVia}
	case len(n.Via) == 0:
		return &NetworkError{n.Name, "has no gateway", "name those that reach it with --via"}
	case n.Routed && slices.ContainsFunc(n.Prefixes, IsDefaultRoute): // the whole internet could connect to devices
		return &NetworkError{n.Name, "has a default route, which cannot be routed", "use --masquerade"}
	}
	for i, p := range n.Prefixes {
		if reason := unfitForNetwork(p); reason != "" {
			return &NetworkError{
				n.Name, fmt.Sprintf("cannot have %s, which %s", p, reason),
				"name a range of hosts, such as 10.99.0.0/24, or 0.0.0.0/0,::/0 for all that is in no other network",
			}
		}
		if j := slices.IndexFunc(n.Prefixes[:i], p.Overlaps); j >= 0 {
			return &NetworkError{n.Name, fmt.Sprintf("has %s and %s, which overlap", n.Prefixes[j], p), "leave out the smaller one"}
		}
	}
	if n.Probe.IsValid() && !n.contains(n.Probe.Addr()) {
		return &NetworkError{
			n.Name, fmt.Sprintf("does not contain its probe %s", n.Probe.Addr()), "choose a host in " + joinPrefixes(n.Prefixes, " or "),
		}
	}
	return checkName(n.Name)
}

// AddNetwork adds a network. Errors: *ExistsError with the field "network", *NameError, *NetworkError, *LimitError.
func (s *Store) AddNetwork(ctx context.Context, n Network) error {
	return s.update(ctx, func(t *tx) error {
		if _, err := t.network(n.Name); !errors.Is(err, ErrNotFound) {
			return cmp.Or[error](err, &ExistsError{Field: KindNetwork, Value: n.Name, ID: n.Name})
		}
		return s.editNetworks(t, NetworkEdits{Put: []Network{n}})
	})
}

// EditNetwork applies edit to a network, whose Prefixes include the shadowed ones. edit must not change the name or have side
// effects; it may be called several times. Errors: ErrNotFound (wrapped), and those of edit and AddNetwork.
func (s *Store) EditNetwork(ctx context.Context, name string, edit func(*Network) error) error {
	return s.update(ctx, func(t *tx) error {
		n, err := t.network(name)
		if err != nil {
			return err
		}
		if err := edit(&n); err != nil {
			return err
		}
		return s.editNetworks(t, NetworkEdits{Put: []Network{n}})
	})
}

// RemoveNetwork deletes a network. Errors: ErrNotFound (wrapped), and without force *NetworkError.
func (s *Store) RemoveNetwork(ctx context.Context, name string, force bool) error {
	return s.ApplyNetworks(ctx, NetworkEdits{Remove: []string{name}, Force: force})
}

// NetworkEdits are changes that are checked as a whole, so that a prefix can pass from one network to another.
type NetworkEdits struct {
	Put    []Network // networks to add, or to replace by name
	Remove []string
	Force  bool // apply even if a branch is then no longer routed
}

// ApplyNetworks makes the edits in one transaction. Errors are those of AddNetwork and RemoveNetwork.
func (s *Store) ApplyNetworks(ctx context.Context, edits NetworkEdits) error {
	return s.Apply(ctx, Change{Networks: edits})
}

// TryNetworks is a dry run of ApplyNetworks.
func (s *Store) TryNetworks(edits NetworkEdits) error {
	if len(edits.Put)+len(edits.Remove) == 0 {
		return nil
	}
	return s.dryRun(func(t *tx) error { return s.editNetworks(t, edits) })
}

func (s *Store) editNetworks(t *tx, edits NetworkEdits) (err error) {
	if len(edits.Put) > MaxNamedNetworks {
		return &LimitError{What: "number of networks", Got: len(edits.Put), Max: MaxNamedNetworks}
	}
	before, err := t.networks()
	if err != nil {
		return err
	}
	for _, name := range edits.Remove {
		if _, err := t.network(name); err != nil {
			return err
		}
		if err := t.Delete(networkRef(name)); err != nil {
			return err
		}
	}
	was := make([]Network, len(edits.Put))
	for i, n := range edits.Put {
		if was[i], err = t.putNetwork(n); err != nil {
			return err
		}
	}
	for i, n := range edits.Put {
		if err := s.checkNetwork(t, was[i], n); err != nil {
			return err
		}
	}
	if edits.Force {
		return nil
	}
	after, err1 := t.networks()
	gateways, err2 := s.Gateways()
	return cmp.Or(err1, err2, checkBranchesStay(t.branches, before, gatewayObstacles(gateways, after)))
}

// checkBranchesStay rejects taking a gateway's address out of a network that a branch encloses; see gatewayObstacles. branches
// and before describe the state before the change, obstacles the state after it.
func checkBranchesStay(branches *branchTable, before []Network, obstacles []obstacle) error {
	for _, o := range obstacles {
		b, prefix, found := branches.find(o.blocks)
		if !found {
			continue
		}
		i := slices.IndexFunc(before, func(n Network) bool {
			return slices.ContainsFunc(n.Prefixes, func(q netip.Prefix) bool { return q.Bits() > prefix.Bits() && Covers(q, o.prefix) })
		})
		if i >= 0 {
			return &NetworkError{
				before[i].Name,
				fmt.Sprintf("must keep the gateway's address: otherwise %s of device %q is not routed, because it %s", prefix, b.Name, o.reason),
				fmt.Sprintf("first run `gatemesh device set %s --networks`; `network remove` and `config apply` also take --force", b.Name),
			}
		}
	}
	return nil
}

// putNetwork writes a network, and returns its previous value, or zero if it is new.
func (t *tx) putNetwork(n Network) (was Network, err error) {
	if err := n.check(); err != nil {
		return was, err
	}
	r := networkRef(n.Name)
	e, err := t.Entity(r)
	if err != nil {
		return was, err
	}
	if e.Alive() {
		was = decodeNetwork(n.Name, e.Value(fieldValue))
	}
	return was, cmp.Or(t.Create(r), t.PutChanged(r, map[string][]byte{fieldValue: n.encode()}))
}

func (t *tx) network(name string) (Network, error) {
	all, err := t.networks()
	if err != nil {
		return Network{}, err
	}
	i := slices.IndexFunc(all, func(n Network) bool { return n.Name == name })
	if i < 0 {
		return Network{}, fmt.Errorf("network %q: %w", name, ErrNotFound)
	}
	return all[i], nil
}

// checkNetwork validates a change of a network against its previous value. Unchanged prefixes are not rechecked, so that a
// network left overlapping by a partition can still be edited.
func (s *Store) checkNetwork(t *tx, was, n Network) error {
	all, err := t.networks()
	if err != nil {
		return err
	}
	if slices.ContainsFunc(all, func(o Network) bool { return o.Name == n.Name && len(o.Via) < len(n.Via) }) {
		return &NetworkError{n.Name, "names a gateway that has left the cluster", "name only members with --via"}
	}
	others := filter(all, func(o Network) bool { return o.Name != n.Name })
	if len(others) >= MaxNamedNetworks && was.Name == "" {
		return &LimitError{What: "number of networks", Got: len(others) + 1, Max: MaxNamedNetworks}
	}
	pool, err := s.PoolInUse()
	if err != nil {
		return err
	}
	for _, p := range n.Prefixes {
		if slices.Contains(was.Prefixes, p) {
			continue
		}
		if o, found := findOverlap(p, others, pool.All()); found {
			return &NetworkError{
				n.Name, fmt.Sprintf("cannot have %s, which overlaps %s (%s)", p, o.With, o.Other),
				"a prefix can be in one place only, and not in the pool: choose a longer or shorter prefix, or another range",
			}
		}
		if b, network, found := t.branches.find(func(q netip.Prefix) bool { return q == p }); found {
			return &NetworkError{
				n.Name, fmt.Sprintf("cannot have %s, which overlaps %s behind device %q", p, network, b.Name),
				fmt.Sprintf("choose another range, or change that one first with `gatemesh device set %s --networks`", b.Name),
			}
		}
	}
	return nil
}
