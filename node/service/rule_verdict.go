package service

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"slices"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/network"
	"gatemesh/vpn/filter"
)

// TestRules implements [api.TestRules].
func (s *Service) TestRules(_ context.Context, t api.RuleTest) (v api.RuleVerdict, err error) {
	c, err := s.rules()
	if err != nil {
		return v, err
	}
	if t.To, err = s.withGatewayAddress(t.To); err != nil {
		return v, err
	}
	ends := s.ruleEnds(c)
	from, to, err := ends.ofFlow(t.From, t.To)
	if err = cmp.Or(err, ends.checkExists(from, "")); err != nil {
		return v, err
	}
	if state, differs := c.WithDevices(ends.named...); differs { // no rule names these devices, so the filter is unchanged
		c = state.Compile()
	}
	outcomes := c.Test(from, to)
	if len(outcomes) == 0 {
		return v, api.Errorf(api.Invalid, "choose a source and a destination with addresses of the same IP version", "there is no flow from %s to %s", t.From, t.To)
	}
	v.Allowed = true
	for _, o := range outcomes {
		if !c.IsDevice(o.From) && !c.IsDevice(o.To) {
			return v, api.Errorf(api.Invalid, "only flows from or to devices are filtered", "neither %s nor %s is a device's address", o.From, o.To)
		}
		v.Allowed = v.Allowed && o.Allowed
		v.Flows = append(v.Flows, api.FlowVerdict{
			From: o.From.String(), To: destinationText(o), Allowed: o.Allowed, Why: reasonText(c, o), Rule: o.Rule.ID, Alike: o.Alike,
		})
	}
	return v, nil
}

func destinationText(o network.Outcome) string {
	return cluster.Selector{Kind: cluster.SelectPrefix, Prefix: netip.PrefixFrom(o.To, o.To.BitLen()), Ports: []cluster.Ports{o.Port}}.String()
}

func reasonText(c *network.CompiledRules, o network.Outcome) string {
	switch {
	case o.Reason == filter.ByInner:
		return "every gateway answers ping and DNS at its address in the tunnel"
	case o.Reason == filter.ByGuard:
		return "it is a gateway's mesh or admin port, and no rule lists that port with `gateways` or with this address"
	case o.Reason == filter.ByLinkLocal && o.To.IsLoopback():
		return "it is a loopback address"
	case o.Reason == filter.ByLinkLocal:
		return "it is a link-local address, and no rule names it"
	case o.Reason == filter.ByRule:
		return ruleText(c, o.Rule) + " allows it"
	case c.Unset():
		return "this cluster has no defaults"
	case o.Reason == filter.ByInbound:
		return "no rule matches, and without a rule only routed networks connect to devices"
	case o.Reason == filter.ByDevices:
		return fmt.Sprintf("no rule matches, and the default between devices is %s", c.Devices)
	}
	return fmt.Sprintf("no rule matches, and the default for networks is %s", c.Defaults.Networks)
}

func outcomeText(c *network.CompiledRules, o network.Outcome) string {
	return fmt.Sprintf("from %s to %s: %s", o.From, destinationText(o), reasonText(c, o))
}

func breachText(c *network.CompiledRules, verb string, broken []network.Breach) string {
	text := fmt.Sprintf("%s %s: %s", ruleText(c, broken[0].Expectation), verb, outcomeText(c, broken[0].Outcome))
	if len(broken) > 1 {
		text += fmt.Sprintf("; further expectations: %d", len(broken)-1)
	}
	return text
}

// keepingExpectations calls write unless the change, as applied by simulate, breaks an expectation or (without force) locks the
// caller out. It sees only the local replica; checkRules reports breaches caused by concurrent changes elsewhere.
func (s *Service) keepingExpectations(
	ctx context.Context, force bool, simulate func(network.RuleState) network.RuleState, write func() error,
) error {
	unlock, err := s.lockRules(ctx)
	if err != nil {
		return err
	}
	defer unlock()
	if err := s.checkExpectations(ctx, force, simulate); err != nil {
		return err
	}
	return write()
}

// lockRules acquires s.ruling, unless ctx ends first.
func (s *Service) lockRules(ctx context.Context) (unlock func(), err error) {
	select {
	case s.changingRules <- struct{}{}:
		return func() { <-s.changingRules }, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// checkExpectations is the check of keepingExpectations. The caller holds s.ruling until it has written the change.
func (s *Service) checkExpectations(ctx context.Context, force bool, simulate func(network.RuleState) network.RuleState) error {
	before, err := s.rules()
	if err != nil {
		return err
	}
	caller := api.CallerOf(ctx)
	inTunnel := !force && before.IsDevice(caller.Address) && before.Allows(caller.Address, caller.Local)
	if state := simulate(before.RuleState); len(state.Expectations) > 0 || inTunnel {
		after := state.Compile()
		if err := newBreach(before, after); err != nil {
			return err
		}
		if inTunnel && !after.Allows(caller.Address, caller.Local) { // check first: after the write, the response could not reach the caller
			hint := fmt.Sprintf("first run `gatemesh rule allow --from %s --to %s`, or add --force",
				caller.Address, withPort(caller.Local.Addr(), fmt.Sprint("tcp/", caller.Local.Port())))
			return api.Errorf(api.Invalid, hint, "this change would lock you out: you reach %s through the tunnel, from %s", caller.Local, caller.Address)
		}
	}
	return nil
}

// newBreach returns an error if a change breaks an expectation that was not already broken.
func newBreach(before, after *network.CompiledRules) error {
	broken := slices.DeleteFunc(slices.Clone(after.Broken()), func(b network.Breach) bool {
		return slices.ContainsFunc(before.Broken(), func(old network.Breach) bool {
			return old.Expectation.ID == b.Expectation.ID && old.Expectation.Expect == b.Expectation.Expect
		})
	})
	if len(broken) == 0 {
		return nil
	}
	e := broken[0].Expectation
	if !slices.ContainsFunc(before.Expectations, func(old cluster.Rule) bool { return old.ID == e.ID && old.Expect == e.Expect }) {
		return api.Errorf(api.Invalid, "change the rules first", "%s", breachText(after, "does not hold", broken))
	}
	return api.Errorf(api.Invalid, fmt.Sprintf("nothing was changed; if this is intended, first run `gatemesh rule remove %s`", e.ID[:shortRuleID]),
		"%s", breachText(after, "would break", broken))
}

// changingDevices is keepingExpectations for a write that results in the given devices. A device without addresses is new. Nil
// Networks means unchanged.
func (s *Service) changingDevices(ctx context.Context, force bool, devices []cluster.Device, write func() error) error {
	return s.keepingExpectations(ctx, force, func(state network.RuleState) network.RuleState { return withDevices(state, devices) }, write)
}

func withDevices(state network.RuleState, devices []cluster.Device) network.RuleState {
	devices = slices.Clone(devices)
	for i, d := range devices {
		if len(d.Addresses) == 0 && d.Tags != "" && len(state.Pool) > 0 { // predict the address that it will get
			a, _ := cluster.Allocate(state.Pool[0], d.Key, func(a netip.Addr) bool { return slices.Contains(state.Inner, a) })
			devices[i].Addresses = []netip.Addr{a}
		}
		if d.Networks != nil {
			state = state.WithBranch(d.Key, cluster.BranchPrefixesOf(d.Networks))
		}
	}
	state, _ = state.WithDevices(devices...)
	return state
}

// addingDevices is changingDevices for new devices that all have the same details. It skips the check if they have no tags or
// networks, because no rule can select them.
func (s *Service) addingDevices(ctx context.Context, want []cluster.DesiredDevice, write func() error) error {
	details, err := cluster.NormalDetails(want[0].Details)
	if err != nil || details[cluster.DetailTags] == "" && len(want[0].Networks) == 0 {
		return write() // write reports invalid details
	}
	devices := make([]cluster.Device, len(want))
	for i, w := range want {
		devices[i] = cluster.Device{Key: w.Key, Name: w.Name, Addresses: w.Addresses, Networks: w.Networks}
		devices[i].Tags = cluster.Tags(details[cluster.DetailTags])
	}
	return s.changingDevices(ctx, true, devices, write)
}

// changingNetworks is keepingExpectations for a write that makes these edits.
func (s *Service) changingNetworks(ctx context.Context, edits cluster.NetworkEdits, write func() error) error {
	return s.keepingExpectations(ctx, true, func(state network.RuleState) network.RuleState { return state.WithNetworks(edits) }, write)
}

// checkUnnamed refuses to remove networks that rules name. Expectations cannot name networks.
func checkUnnamed(c *network.CompiledRules, rules []cluster.Rule, networks ...string) error {
	for _, name := range networks {
		var naming []string
		names := func(end cluster.Selector) bool { return end.Kind == cluster.SelectNetwork && end.Name == name }
		for _, r := range rules {
			if names(r.From) || names(r.To) {
				naming = append(naming, ruleText(c, r))
			}
		}
		if len(naming) > 0 {
			return api.Errorf(api.Invalid, "remove them first, or add --force: they then match nothing", "network %q is named by %s", name, nameFew(naming))
		}
	}
	return nil
}
