package service

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"sync"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/internal/network"
	"gatemesh/node/internal/problem"
	"gatemesh/vpn/filter"
)

// minRuleID is the shortest ID prefix that identifies a rule; shortRuleID is the length displayed.
const minRuleID, shortRuleID = 6, 8

const hintSetDefault = "`gatemesh rule default --devices deny` or `--networks deny` puts rules into effect"

// rules returns the rules that this gateway currently enforces.
func (s *Service) rules() (*network.CompiledRules, error) {
	r, err := s.started()
	if err != nil {
		return nil, err
	}
	return r.Rules.Current()
}

// ListRules implements [api.ListRules].
func (s *Service) ListRules(context.Context) (api.Rulebook, error) {
	c, err := s.rules()
	if err != nil {
		return api.Rulebook{}, err
	}
	b := api.Rulebook{Defaults: ruleDefaults(c.Defaults), Rules: describeRules(c, c.Rules), Expectations: describeRules(c, c.Expectations)}
	b.Tags = c.Tags()
	for _, id := range c.Unreadable {
		b.Rules = append(b.Rules, api.Rule{ID: id, Problem: "this version cannot read it, so it allows nothing"})
	}
	return b, nil
}

func ruleDefaults(d cluster.Defaults) api.RuleDefaults {
	return api.RuleDefaults{Devices: string(d.Devices), Networks: string(d.Networks)}
}

func describeRules(c *network.CompiledRules, rules []cluster.Rule) []api.Rule {
	out := make([]api.Rule, len(rules))
	for i, r := range rules {
		out[i] = api.Rule{ID: r.ID, NewRule: writtenRule(c, r), Problem: ruleProblem(c, r)}
	}
	return out
}

func writtenRule(c *network.CompiledRules, r cluster.Rule) api.NewRule {
	out := api.NewRule{From: c.Text(r.From), To: c.Text(r.To), Expect: string(r.Expect), Note: r.Note}
	if r.Disabled {
		out.Disabled = new(true)
	}
	return out
}

// ruleText describes a rule or an expectation for use in a message.
func ruleText(c *network.CompiledRules, r cluster.Rule) string {
	if r.Expect != "" {
		return fmt.Sprintf("expectation %s (%s from %s to %s)", r.ID[:shortRuleID], r.Expect, c.Text(r.From), c.Text(r.To))
	}
	return fmt.Sprintf("rule %s (from %s to %s)", r.ID[:shortRuleID], c.Text(r.From), c.Text(r.To))
}

// ruleProblem returns why a rule has no effect or an expectation does not hold, or "" if there is no problem.
func ruleProblem(c *network.CompiledRules, r cluster.Rule) string {
	if text := cmp.Or(missingEnd(c, r.From), missingEnd(c, r.To)); text != "" {
		return text
	}
	if r.Expect != "" {
		if i := slices.IndexFunc(c.Broken(), func(b network.Breach) bool { return b.Expectation.ID == r.ID }); i >= 0 {
			return "broken: " + outcomeText(c, c.Broken()[i].Outcome)
		}
		return ""
	}
	switch effect := c.Effect(r); {
	case effect == network.NeverAsked:
		return "no effect: only flows from or to devices are filtered"
	case effect == network.AllowedAnyway && c.Unset():
		return "no effect yet: this cluster has no defaults set"
	case effect == network.AllowedAnyway:
		return "no effect: the defaults allow this anyway"
	}
	return ""
}

func missingEnd(c *network.CompiledRules, end cluster.Selector) string {
	switch {
	case c.Exists(end):
		return ""
	case end.Kind == cluster.SelectTag:
		return "no device has the tag " + end.Name
	case end.Kind == cluster.SelectGroup:
		return "no known person is in the group " + end.Name
	case end.Kind == cluster.SelectUser && strings.Contains(end.Name, "/"): // in a directory
		return end.Name + " owns no device"
	}
	return fmt.Sprintf("%s %s was removed", end.Kind, end.Name)
}

// ChangeRules implements [api.ChangeRules].
func (s *Service) ChangeRules(ctx context.Context, want api.RuleChange) (out api.RulesChanged, err error) {
	unlock, err := s.lockRules(ctx) // before planning, so that enabling a rule cannot undo its concurrent removal
	if err != nil {
		return out, err
	}
	defer unlock()
	c, err := s.rules()
	if err != nil {
		return out, err
	}
	p := rulePlan{ruleEnds: s.ruleEnds(c), anyTag: want.Force, trust: nameTrust{least: cluster.NamedByPerson, named: endsOf(c.Rules)}}
	err = cmp.Or(p.setDefaults(want.Defaults), p.add(want.Add), p.remove(want.Remove),
		p.setDisabled(want.Enable, false), p.setDisabled(want.Disable, true), p.checkLimits())
	if err != nil {
		return out, err
	}
	if err := s.checkExpectations(ctx, want.Force, p.simulate); err != nil {
		return out, err
	}
	if err := s.store.ChangeRules(ctx, p.change); err != nil {
		return out, deviceError("", err)
	}
	if c, err = s.rules(); err != nil {
		return out, err
	}
	s.log.Info("rules changed", "added", len(p.change.Put), "removed", len(p.change.Remove),
		"devices", c.Defaults.Devices, "networks", c.Defaults.Networks)
	return api.RulesChanged{Added: describeRules(c, p.change.Put), Defaults: ruleDefaults(c.Defaults)}, nil
}

// rulePlan converts an administrator's rule input to a store change.
type rulePlan struct {
	*ruleEnds
	anyTag, anyNetwork bool // accept tags and groups, or networks, that do not exist
	trust              nameTrust
	change             cluster.RuleChange
}

func (p *rulePlan) setDefaults(d api.RuleDefaults) error {
	for _, v := range []string{d.Devices, d.Networks} {
		if v != "" && v != api.Allow && v != api.Deny {
			return api.Errorf(api.Invalid, "use allow or deny", "a default cannot be %.20q", v)
		}
	}
	p.change.Defaults = cluster.Defaults{Devices: cluster.Verdict(d.Devices), Networks: cluster.Verdict(d.Networks)}
	return nil
}

func (p *rulePlan) add(rules []api.NewRule) error {
	for _, w := range rules {
		parse := p.ofRule
		if w.Expect != "" {
			parse = p.ofFlow
		}
		known := len(p.named)
		from, to, err := parse(w.From, w.To)
		for _, d := range p.named[known:] {
			if w.Expect == "" { // an expectation gives no access
				err = cmp.Or(err, p.trust.check(d))
			}
		}
		if err != nil {
			return err
		}
		r, err := cluster.NewRule(from, to, w.Note, cluster.Verdict(w.Expect))
		if err != nil {
			return api.Errorf(api.Invalid, "", "from %s to %s: %v", w.From, w.To, err)
		}
		if r.Disabled = w.IsDisabled(); r.Disabled && r.Expect != "" {
			return errDisabledExpectation
		}
		for _, end := range []cluster.Selector{from, to} {
			if ((end.Kind == cluster.SelectTag || end.Kind == cluster.SelectGroup) && !p.anyTag) || (end.Kind == cluster.SelectNetwork && !p.anyNetwork) {
				err = cmp.Or(err, p.checkExists(end, ", or add --force"))
			}
		}
		if err != nil {
			return err
		}
		p.change.Put = append(p.change.Put, r)
	}
	p.change.Named = p.unnamed
	return nil
}

// findIDs returns the ID of the rule or expectation that each ID prefix selects.
func (p *rulePlan) findIDs(refs []string) (all []string, err error) {
	ids := slices.Clone(p.rules.Unreadable)
	for _, r := range slices.Concat(p.rules.Rules, p.rules.Expectations) {
		ids = append(ids, r.ID)
	}
	for _, ref := range refs {
		other := func(id string) bool { return len(ref) < minRuleID || !strings.HasPrefix(id, ref) }
		switch found := slices.DeleteFunc(slices.Clone(ids), other); len(found) {
		case 0:
			return nil, api.Errorf(api.NotFound, "`gatemesh rule list` lists them", "no rule or expectation has the id %.40q", ref)
		case 1:
			all = append(all, found[0])
		default:
			return nil, api.Errorf(api.Ambiguous, "use a longer prefix of the id", "%q is ambiguous: %s", ref, api.NameFew(found))
		}
	}
	return all, nil
}

// puts reports whether the plan already writes the rule with the given ID.
func (p *rulePlan) puts(id string) bool {
	return slices.ContainsFunc(p.change.Put, func(r cluster.Rule) bool { return r.ID == id })
}

// remove plans the removal of rules and expectations, except those that the plan adds again.
func (p *rulePlan) remove(refs []string) error {
	ids, err := p.findIDs(refs)
	p.change.Remove = slices.DeleteFunc(ids, p.puts)
	return err
}

var errDisabledExpectation = api.Errorf(api.Invalid, "remove it instead", "an expectation cannot be disabled")

// setDisabled plans to disable or enable existing rules.
func (p *rulePlan) setDisabled(refs []string, disabled bool) error {
	ids, err := p.findIDs(refs)
	for _, id := range slices.Compact(slices.Sorted(slices.Values(ids))) {
		i := slices.IndexFunc(p.rules.Rules, func(r cluster.Rule) bool { return r.ID == id })
		switch {
		case slices.Contains(p.rules.Unreadable, id):
			return api.Errorf(api.Invalid, "update this gateway", "this version cannot read rule %.8s", id)
		case i < 0:
			return errDisabledExpectation
		case p.puts(id) || slices.Contains(p.change.Remove, id):
			return api.Errorf(api.Invalid, "", "the request changes rule %.8s twice", id)
		}
		r := p.rules.Rules[i]
		r.Disabled = disabled
		p.change.Put = append(p.change.Put, r)
	}
	return err
}

// checkLimits enforces the maximum numbers of rules and expectations. After a partition the rulebook may already exceed a limit.
// In that case, changes that do not enlarge it are still allowed.
func (p *rulePlan) checkLimits() error {
	switch was, is := p.rules.Rulebook, p.rules.With(p.change); {
	case len(is.Rules) > max(cluster.MaxRules, len(was.Rules)):
		return api.Errorf(api.Invalid, "combine rules by using tags and port lists", "a cluster has at most %d rules", cluster.MaxRules)
	case len(is.Expectations) > max(cluster.MaxExpectations, len(was.Expectations)):
		return api.Errorf(api.Invalid, "use a tag to cover several devices", "a cluster has at most %d expectations", cluster.MaxExpectations)
	}
	return nil
}

func (p *rulePlan) simulate(s network.RuleState) network.RuleState {
	s, _ = s.WithDevices(p.named...)
	s.Rulebook = s.With(p.change)
	return s
}

// checkRules reports unreadable rules and broken expectations.
func (s *Service) checkRules() []api.Check {
	c, err := s.rules()
	if err != nil {
		return problem.Failed("rules", err)
	}
	var all []api.Check
	if n := len(c.Unreadable); n > 0 {
		all = append(all, problem.AccessRules.New(fmt.Sprintf("rules that allow nothing because this version cannot read them: %d", n),
			"update this gateway, or see `gatemesh rule list`"))
	}
	if broken := c.Broken(); len(broken) > 0 {
		all = append(all, problem.ExpectationBroken.New(breachText(c, "is broken", broken),
			"`gatemesh rule list` marks it; change the rules, or remove the expectation"))
	}
	switch {
	case len(all) > 0:
	case c.Unset():
		all = append(all, problem.Passed("rules", "no defaults are set: devices reach each other and all networks; %s", hintSetDefault))
	default:
		all = append(all, problem.Passed("rules", "between devices: %s; with networks: %s; rules: %d; expectations, which all hold: %d",
			c.Devices, c.Defaults.Networks, len(c.Rules), len(c.Expectations)))
	}
	return all
}

// ruleEnds parses the ends (source and destination) of rules, and binds device names to the devices that currently have them.
type ruleEnds struct {
	rules *network.CompiledRules
	find  func(name string) (cluster.Device, error) // finds a device by name; its errors are API errors
	// people and groups return what user and group selectors can name.
	people func() (cluster.People, error)
	groups func() []api.Group

	named   []cluster.Device // the devices found so far, each with its RuleID
	unnamed []cluster.Key    // keys of the found devices whose RuleID is not stored yet
}

func (s *Service) ruleEnds(c *network.CompiledRules) *ruleEnds {
	e := &ruleEnds{rules: c, find: s.deviceCalled, people: sync.OnceValues(s.cfg.Access.People)}
	e.groups = sync.OnceValue(func() []api.Group {
		people, _ := e.people() // bindPeople reports the error
		return s.groups(people)
	})
	return e
}

// deviceCalled is like FindDevice but matches only names, so that a mistyped name is not taken for a key prefix.
func (s *Service) deviceCalled(name string) (cluster.Device, error) {
	d, err := s.store.FindDevice(name)
	switch {
	case errors.As(err, new(*cluster.AmbiguousError)):
		return d, api.Errorf(api.Ambiguous, "rename one of them; see `gatemesh cluster conflicts`", "several devices are called %q", name)
	case err == nil && d.Name == name, err != nil && !errors.Is(err, cluster.ErrNotFound):
		return d, err
	}
	devices := s.store.Devices()
	c, err := s.rules()
	if err != nil {
		return d, err
	}
	names := make([]string, 0, len(devices))
	for _, d := range devices {
		names = append(names, d.Name)
	}
	names = append(names, "devices", "gateways", "internet") // never suggest "any": it resembles many names and allows everything
	hint := api.DidYouMean(name, names, "`gatemesh device list` lists them")
	for _, kind := range []cluster.SelectorKind{cluster.SelectGroup, cluster.SelectTag, cluster.SelectNetwork} {
		if other := (cluster.Selector{Kind: kind, Name: name}); c.Exists(other) {
			hint = fmt.Sprintf("did you mean %q?", other)
		}
	}
	return d, api.Errorf(api.NotFound, hint, "no device is called %q", name)
}

func (e *ruleEnds) parse(which, text string) (cluster.Selector, error) {
	end, err := cluster.ParseSelector(text)
	if err != nil {
		const hint = "write a device's name, tag:NAME, user:NAME, group:NAME, network:NAME, an address, a prefix, devices, gateways, internet or any"
		return end, api.Errorf(api.Invalid, hint, "%s %.80q: %v", which, text, err)
	}
	if end.Kind == cluster.SelectUser || end.Kind == cluster.SelectGroup {
		return e.bindPeople(end)
	}
	if end.Kind != cluster.SelectDevice || end.Device != "" {
		return end, nil
	}
	d, err := e.find(end.Name)
	if err != nil {
		return end, err
	}
	if d.RuleID == "" {
		e.unnamed = append(e.unnamed, d.Key)
	}
	d.RuleID = d.RuleIDOrNew()
	end.Device, e.named = d.RuleID, append(e.named, d)
	return end, nil
}

// ofRule parses the source and destination of a rule.
func (e *ruleEnds) ofRule(fromText, toText string) (from, to cluster.Selector, err error) {
	if from, err = e.parse("from", fromText); err != nil {
		return from, to, err
	}
	if len(from.Ports) > 0 {
		return from, to, api.Errorf(api.Invalid, "put ports in --to; replies are allowed automatically", "from %q: only the destination can have ports", fromText)
	}
	to, err = e.parse("to", toText)
	return from, to, err
}

// barePort matches a destination that has a port but no protocol and cannot be an IPv6 address.
var barePort = regexp.MustCompile(`^(\[.*\]|(?:device:|network:|tag:)?[^:]+):(\d+)$`)

// ofFlow parses the source and destination of a test or an expectation. A port without a protocol means TCP.
func (e *ruleEnds) ofFlow(fromText, toText string) (from, to cluster.Selector, err error) {
	if from, to, err = e.ofRule(fromText, barePort.ReplaceAllString(toText, "$1:tcp/$2")); err != nil {
		return from, to, err
	}
	if err := network.CheckFlow(from, to); err != nil {
		return from, to, api.Errorf(api.Invalid, "write it like --from anna --to 10.99.0.5:443, [fd00::5]:udp/53 or printer:icmp",
			"from %s to %s: %v", fromText, toText, err)
	}
	return from, to, nil
}

// checkExists refuses a tag, group or network that does not exist. orForce is appended to the hint for a tag or group.
func (e *ruleEnds) checkExists(end cluster.Selector, orForce string) error {
	switch {
	case e.rules.Exists(end):
	case end.Kind == cluster.SelectTag:
		hint := fmt.Sprintf("assign it to a device with `gatemesh device set NAME --tag %s`%s", end.Name, orForce)
		return api.Errorf(api.NotFound, api.DidYouMean(end.Name, e.rules.Tags(), hint), "no device has the tag %q", end.Name)
	case end.Kind == cluster.SelectGroup:
		return e.checkGroup(end, orForce)
	case end.Kind == cluster.SelectNetwork:
		names := slices.Sorted(maps.Keys(e.rules.Networks))
		return api.Errorf(api.NotFound, api.DidYouMean(end.Name, names, "`gatemesh network list` lists them"), "no network is called %q", end.Name)
	}
	return nil
}

// withGatewayAddress replaces a leading gateway name in a destination with the gateway's mesh address, unless a device has the
// same name.
func (s *Service) withGatewayAddress(to string) string {
	name, port, _ := strings.Cut(to, ":")
	if d, err := s.store.FindDevice(name); err == nil && d.Name == name {
		return to
	}
	for _, g := range s.store.CurrentGateways() {
		if g.Name == name && len(g.Mesh) > 0 {
			return withPort(g.Mesh[0].Addr().WithZone(""), port)
		}
	}
	return to
}

func withPort(a netip.Addr, port string) string {
	if a.Is6() {
		return fmt.Sprintf("[%s]:%s", a, port)
	}
	return fmt.Sprintf("%s:%s", a, port)
}

// TestRules implements [api.TestRules].
func (s *Service) TestRules(_ context.Context, t api.RuleTest) (v api.RuleVerdict, err error) {
	c, err := s.rules()
	if err != nil {
		return v, err
	}
	t.To = s.withGatewayAddress(t.To)
	ends := s.ruleEnds(c)
	from, to, err := ends.ofFlow(t.From, t.To)
	if err = cmp.Or(err, ends.checkExists(from, "")); err != nil {
		return v, err
	}
	if state, differs := c.WithDevices(ends.named...); differs { // no rule names the added devices, so the verdicts stay the same
		c = state.Compile()
	}
	outcomes := c.Test(from, to)
	if len(outcomes) == 0 {
		return v, api.Errorf(api.Invalid, "choose a source and a destination with addresses of the same IP version", "there is no flow from %s to %s", t.From, t.To)
	}
	var remark string
	for _, d := range ends.named {
		if !d.Enabled || s.cfg.Expiry.Expired(d) {
			remark += "; but " + d.Name + " is disabled or expired"
		}
	}
	v.Allowed = true
	for _, o := range outcomes {
		if !c.IsDevice(o.From) && !c.IsDevice(o.To) {
			return v, api.Errorf(api.Invalid, "only flows from or to devices are filtered", "neither %s nor %s is a device's address", o.From, o.To)
		}
		v.Allowed = v.Allowed && o.Allowed
		v.Flows = append(v.Flows, api.FlowVerdict{
			From: o.From.String(), To: destinationText(o), Allowed: o.Allowed, Why: reasonText(c, o) + remark, Rule: o.Rule.ID, Alike: o.Alike,
		})
	}
	return v, nil
}

func destinationText(o network.Outcome) string {
	return cluster.Selector{Kind: cluster.SelectPrefix, Prefix: netip.PrefixFrom(o.To, o.To.BitLen()), Ports: []cluster.Ports{o.Port}}.String()
}

func reasonText(c *network.CompiledRules, o network.Outcome) string {
	switch {
	case o.Locked:
		o.Locked = false
		return reasonText(c, o) + "; but it is blocked until the device's owner has logged in"
	case o.Reason == filter.ByPage:
		return "a device that needs a login may always reach the web page"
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
		return "this cluster has no defaults set"
	case o.Reason == filter.ByInbound:
		return "no rule matches, and without a rule only routed networks may connect to devices"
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

// keepingExpectations checks a change and then calls the write function. The simulate function applies the change to a RuleState
// for the check. The change is refused if it breaks an expectation. Unless force is set, it is also refused if it locks the
// caller out. The check sees only the local replica. Breaches caused by concurrent changes at other gateways are reported by
// checkRules.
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

// lockRules acquires s.changingRules, unless ctx ends first.
func (s *Service) lockRules(ctx context.Context) (unlock func(), err error) {
	select {
	case s.changingRules <- struct{}{}:
		return func() { <-s.changingRules }, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// checkExpectations performs the check described at keepingExpectations. The caller must hold s.changingRules until it has
// written the change.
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
		if inTunnel && !after.Allows(caller.Address, caller.Local) { // check now: after the write, no response would reach the caller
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

// changingDevices calls keepingExpectations for a write that changes devices. The devices argument holds their state after the
// write. A device without addresses is treated as new. A nil Networks field means that the device's networks are unchanged.
func (s *Service) changingDevices(ctx context.Context, force bool, devices []cluster.Device, write func() error) error {
	return s.keepingExpectations(ctx, force, func(state network.RuleState) network.RuleState { return withDevices(state, devices) }, write)
}

func withDevices(state network.RuleState, devices []cluster.Device) network.RuleState {
	devices = slices.Clone(devices)
	for i, d := range devices {
		if len(d.Addresses) == 0 && (d.Tags != "" || d.OwnerID != "") && len(state.Pool) > 0 { // predict the address that it will get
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

// addingDevices calls changingDevices for new devices. It skips the check if the devices have no tags, owner or networks, because
// no rule can select such devices.
func (s *Service) addingDevices(ctx context.Context, want []cluster.DesiredDevice, write func() error) error {
	var devices []cluster.Device
	var owners []string
	for _, w := range want {
		if d := plannedDevice(w); d.Tags != "" || d.OwnerID != "" || len(d.Networks) > 0 {
			devices, owners = append(devices, d), append(owners, d.OwnerID)
		}
	}
	if len(devices) == 0 {
		return write()
	}
	if err := s.changingDevices(ctx, true, devices, write); err != nil || cluster.IsDryRun(ctx) {
		return err
	}
	s.cfg.Access.RegisterAssignedOwners(ctx, owners...)
	return nil
}

// changingNetworks calls keepingExpectations for a write that makes the given network edits.
func (s *Service) changingNetworks(ctx context.Context, edits cluster.NetworkEdits, write func() error) error {
	return s.keepingExpectations(ctx, true, func(state network.RuleState) network.RuleState { return state.WithNetworks(edits) }, write)
}

// checkUnnamed returns an error if a rule refers to any of the networks that are to be removed. Expectations are not checked,
// because they cannot refer to networks.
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
			return api.Errorf(api.Invalid, "remove them first, or add --force: they then match nothing", "network %q is used by %s", name, api.NameFew(naming))
		}
	}
	return nil
}
