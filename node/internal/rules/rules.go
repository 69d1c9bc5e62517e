package rules

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/vpn/filter"
)

const (
	rulesPause    = 25 * time.Millisecond // minimum time between updates, to batch device changes
	maxRulesPause = 8 * rulesPause        // the pause after a slow update is longer, up to this limit
	// between reads of the host's addresses, and between retries after an error
	rulesHostInterval = loop.Period
)

// Config configures an Enforcer. All fields are required.
type Config struct {
	Store     *cluster.Store
	Self      gateway.ID
	SetFilter func(f *filter.Filter, hairpin bool) // the engine's SetFilter
	Host      func() (OwnHost, error)              // may be slow: it reads all routes
	Log       *slog.Logger

	Now          func() time.Time                      // the wall clock
	DeviceLogins func() ([]cluster.DeviceLogin, error) // returns the valid device logins, in a stable order
	// is called after the rules or the login state of a device may have changed; must not block
	Changed func()
}

// Enforcer keeps the engine's filter in line with the store and the host. It holds the tagged, owned and named devices
// in memory, and reads only what has changed.
type Enforcer struct {
	cfg             Config
	wakeup, askHost chan struct{} // capacity 1

	latest atomic.Pointer[Compiled] // see Latest

	updating sync.Mutex // guards the fields below; taken before mu
	current  *Compiled
	host     OwnHost
	gateways gatewayLists
	outdated bool // see SetOutdated

	mu    sync.Mutex // guards stale
	stale staleRules
}

// staleRules says what has changed since the last update.
type staleRules struct {
	all                bool
	rulebook, networks bool
	gateways, people   bool
	logins             bool
	devices            map[model.Key]struct{}
}

// note records a changed entity, and reports whether the rules may depend on it.
func (s *staleRules) note(ref cluster.Ref) bool {
	switch ref.Kind {
	case "device":
		if key, err := model.ParseKey(ref.ID); err == nil {
			s.noteDevice(key)
		}
	case model.KindRule, model.KindExpectation:
		s.rulebook = true
	case "setting":
		s.rulebook = true
		s.networks = true
	case cluster.KindNetwork, cluster.KindBranch:
		s.networks = true
	case string(cluster.GrantDeviceLogin):
		s.logins = true
	case "user", "owner":
		s.people = true
	case "gateway":
		s.gateways = true
	case "admission":
		s.gateways = true
		s.people = true // an eviction may void group memberships
	default:
		return false
	}
	return true
}

func (s *staleRules) noteDevice(key model.Key) {
	if s.devices == nil {
		s.devices = map[model.Key]struct{}{}
	}
	s.devices[key] = struct{}{}
}

// gatewayLists holds the entries of the gateways. The slices are never modified.
type gatewayLists struct {
	all     []model.Gateway
	members []model.Gateway // admitted, and have not left
}

func readGateways(from *cluster.State) gatewayLists {
	return gatewayLists{all: from.Gateways(), members: from.Members()}
}

// NewEnforcer installs the initial filter in the engine.
func NewEnforcer(cfg Config) (*Enforcer, error) {
	host, err := cfg.Host()
	if err != nil {
		return nil, fmt.Errorf("read rules: %w", err)
	}
	r := &Enforcer{
		cfg: cfg, wakeup: make(chan struct{}, 1), askHost: make(chan struct{}, 1),
		current: State{}.Compile(), host: host, stale: staleRules{all: true},
	}
	r.latest.Store(r.current)
	cfg.Store.Subscribe(r.onChange)
	_, err = r.Current()
	return r, err
}

// onChange is called by the store before a write is acknowledged. It does not block.
func (r *Enforcer) onChange(refs []cluster.Ref) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, ref := range refs {
		if r.stale.note(ref) {
			loop.Wake(r.wakeup)
		}
		if ref.Kind == "gateway" || ref.Kind == "admission" {
			loop.Wake(r.askHost)
		}
	}
}

// Run applies changes until ctx ends.
func (r *Enforcer) Run(ctx context.Context) error {
	var g errgroup.Group
	g.Go(func() error { r.followHost(ctx); return nil })
	g.Go(func() error { r.followChanges(ctx); return nil })
	return g.Wait()
}

func (r *Enforcer) followChanges(ctx context.Context) {
	tick := loop.After(rulesHostInterval)
	for failed, published := false, false; ; {
		published = published || r.publishAddresses(ctx)
		select {
		case <-ctx.Done():
			return
		case <-tick:
			tick = loop.After(rulesHostInterval)
			if !failed && !r.changeDue() { // the clock may have been corrected
				continue
			}
		case <-r.changeTimer(failed):
			if !r.changeDue() {
				continue
			}
		case <-r.wakeup:
		}
		start := time.Now()
		_, err := r.Current()
		if err != nil && !failed && ctx.Err() == nil {
			r.cfg.Log.Error("rules cannot be read: all device traffic is dropped", "err", err)
		}
		failed, published = err != nil, false
		// An update may compile all devices, so a series of changes would otherwise keep this loop busy.
		_ = loop.Sleep(ctx, min(rulesPause+8*time.Since(start), maxRulesPause))
	}
}

// publishAddresses writes the host's additional addresses and on-link prefixes to this gateway's store entry. The other
// gateways need them for their own filters, because devices can reach those addresses through any gateway. A failure is
// not logged: a read-only store reports its own state, and the next tick retries.
func (r *Enforcer) publishAddresses(ctx context.Context) (done bool) {
	r.updating.Lock()
	gateways := r.gateways.all
	host := r.host
	r.updating.Unlock()
	for _, g := range gateways {
		if g.Node != r.cfg.Self {
			continue
		}
		pool, err := r.cfg.Store.PoolInUse()
		further, links := furtherAddresses(g, host.Addresses, pool), publishedLinks(host.Links, pool)
		if err == nil && (!slices.Equal(further, g.Further) || !slices.Equal(links, g.Links)) {
			err = r.cfg.Store.EditGateway(ctx, g.Node, func(stored *model.Gateway) {
				stored.Further, stored.Links = further, links
			})
		}
		return err == nil
	}
	return false
}

// followHost reads the host's addresses periodically and when a gateway's entry changes. It runs in its own goroutine
// and reads without a lock, so that it never delays a revocation. On error the previous result stays in effect.
func (r *Enforcer) followHost(ctx context.Context) {
	for loop.Wait(ctx, r.askHost, loop.After(rulesHostInterval)) {
		if host, err := r.cfg.Host(); err == nil && r.setHost(host) {
			loop.Wake(r.wakeup)
		}
	}
}

func (r *Enforcer) setHost(is OwnHost) (changed bool) {
	r.updating.Lock()
	defer r.updating.Unlock()
	was := r.host
	r.host = is
	return !slices.Equal(is.Addresses, was.Addresses) || !slices.Equal(is.Links, was.Links) ||
		!slices.Equal(is.Ports, was.Ports) || !slices.Equal(is.Outside, was.Outside)
}

// Current applies all changes that the store has acknowledged and returns the rules. The engine enforces these rules,
// except that it denies all flows while the store is outdated or unreadable.
func (r *Enforcer) Current() (*Compiled, error) {
	r.updating.Lock()
	defer r.updating.Unlock()
	return r.update(false)
}

// Readable is like Current, but returns the last rules that could be read instead of an error.
func (r *Enforcer) Readable() *Compiled {
	if c, err := r.Current(); err == nil { // Run reports the error
		return c
	}
	return r.Latest()
}

// After returns the state that Current would have after a change, given what Current has returned before the change.
// Both use the same code to read what has changed. The engine is not affected.
func (r *Enforcer) After(before *Compiled, o *cluster.Outcome) (State, error) {
	var stale staleRules
	for _, ref := range o.Changed {
		stale.note(ref)
	}
	for _, d := range o.Devices {
		if d.Before != nil {
			stale.noteDevice(d.Before.Key)
		}
		if d.After != nil {
			stale.noteDevice(d.After.Key)
		}
	}
	r.updating.Lock()
	from := r.sources(o.State)
	r.updating.Unlock()
	if stale.gateways {
		from.gateways = readGateways(o.State)
	}
	state, _, err := from.read(before, stale)
	if err != nil {
		return State{}, fmt.Errorf("read rules: %w", err)
	}
	return state, nil
}

// SetOutdated makes the engine deny all flows while the store may be missing a revocation. It does not affect Current.
func (r *Enforcer) SetOutdated(is bool) {
	r.updating.Lock()
	defer r.updating.Unlock()
	if is == r.outdated {
		return
	}
	r.outdated = is
	if _, err := r.update(true); err != nil {
		loop.Wake(r.wakeup) // Run reports the error and tries again
	}
}

// update sets the engine's filter if the rules have changed. If always is true, it sets the filter regardless. The
// caller holds r.updating.
func (r *Enforcer) update(always bool) (*Compiled, error) {
	stale := r.swapStale(staleRules{})
	stored := r.cfg.Store.State()
	if stale.all || stale.gateways {
		r.gateways = readGateways(stored)
	}
	state, differs, err := r.sources(stored).read(r.current, stale)
	if err != nil {
		r.swapStale(staleRules{all: true})
		r.denyAll()
		return nil, fmt.Errorf("read rules: %w", err)
	}
	if differs {
		r.current = r.current.Recompile(state)
		defer r.cfg.Changed()
	}
	switch {
	case !differs && !always:
	case r.outdated:
		r.denyAll()
	default:
		r.cfg.SetFilter(r.current.filter, r.current.Unset())
	}
	r.latest.Store(r.current)
	return r.current, nil
}

// denyAll installs a filter that denies everything, even the gateway's own services, because any device may have been
// disabled.
func (r *Enforcer) denyAll() {
	closed := model.Rulebook{Defaults: model.Defaults{Devices: model.Deny, Networks: model.Deny}}
	s := State{Rulebook: closed, Branches: r.current.Branches, Layout: r.current.Layout}
	p := s.defaultPolicy(s.selection())
	p.NoServices = true
	r.cfg.SetFilter(filter.Compile(p), false)
}

func (r *Enforcer) swapStale(next staleRules) (last staleRules) {
	r.mu.Lock()
	defer r.mu.Unlock()
	last, r.stale = r.stale, next
	return last
}

// sources holds what a State is read from.
type sources struct {
	cfg      *Config
	store    *cluster.State
	host     OwnHost
	gateways gatewayLists
}

// sources returns the sources for a state of the store. The caller holds r.updating.
func (r *Enforcer) sources(store *cluster.State) sources {
	return sources{cfg: &r.cfg, store: store, host: r.host, gateways: r.gateways}
}

// read returns the state of c with its stale parts reloaded, and whether the result may differ from that state.
func (r sources) read(c *Compiled, stale staleRules) (_ State, differs bool, err error) {
	s := c.State
	store := r.store
	keys := slices.Collect(maps.Keys(stale.devices))
	if stale.all {
		s = State{}
		keys = r.cfg.Store.SelectableDevices()
	}
	devices := make([]model.Device, len(keys))
	for i, key := range keys {
		if devices[i], err = store.Device(key); err != nil && !errors.Is(err, model.ErrNotFound) {
			return s, false, err
		}
		devices[i].Key = key
	}
	s, differs = s.WithDevices(devices...)
	if stale.all || stale.people {
		people, err := store.People()
		if err != nil {
			return s, false, err
		}
		s.People, differs = people, differs || !people.Equal(s.People)
	}
	loginsDiffer, err := r.readLogins(&s, stale)
	if err != nil {
		return s, false, err
	}
	latest := r.cfg.Store.LatestNow()
	differs = differs || loginsDiffer || c.logins.changeDue(s.Now) || !isMarked(s.Rules, latest)
	layout, err := r.readLayout()
	if err != nil {
		return s, false, err
	}
	stale.networks = stale.networks || !slices.Equal(layout.Pool, s.Pool) // the pool takes precedence over networks
	s.Layout, differs = layout, differs || !layout.equal(s.Layout)
	if stale.all || stale.rulebook {
		s.Records = store.DNSRecords()
		s.Rulebook, err = store.Rulebook()
	}
	s.Rules = markExpired(s.Rules, latest)
	if err == nil && (stale.all || stale.networks) {
		err = s.readRanges(store)
	}
	return s, differs || stale.all || stale.rulebook || stale.networks, err
}

// readLayout returns the current layout. It always rereads the pool, whose prefixes in use change as devices come and
// go.
func (r sources) readLayout() (l Layout, err error) {
	pool, err := r.store.PoolInUse()
	own := r.host
	own.Outside = slices.DeleteFunc(slices.Clone(own.Outside), func(hole netip.Prefix) bool {
		found, err := r.store.HasDeviceIn(hole) // if a device has the same address as the host, keep it under the rules
		return found || err != nil
	})
	l = layoutOf(pool, r.gateways.all, own)
	l.addPages(r.gateways.members, r.cfg.Self, own.InnerAdminPort)
	return l, err
}

// readRanges reloads the networks behind gateways and behind devices.
func (s *State) readRanges(store *cluster.State) error {
	s.Networks, s.Routed = map[string][]netip.Prefix{}, map[string][]netip.Prefix{}
	s.Branches, s.Reserved = map[model.Key][]netip.Prefix{}, map[model.Key][]netip.Prefix{}
	all, err := store.NetworksWithoutRoutes()
	s.Domains = model.NewDomainTable(all)
	s.Synthetic = model.SyntheticRanges(all)
	for _, n := range all {
		s.Networks[n.Name] = n.Prefixes
		if n.Routed {
			s.Routed[n.Name] = n.Prefixes
		}
	}
	for _, b := range store.Branches() {
		s.Branches[b.Key], s.Reserved[b.Key] = b.Prefixes, b.Reserved()
	}
	return err
}

// Exists reports whether the device, tag, person, group or network that a selector names exists.
func (c *Compiled) Exists(s model.Selector) bool {
	switch s.Kind {
	case model.SelectDevice, model.SelectTag:
		return c.anyDeviceOf(s) != nil
	case model.SelectUser:
		_, ok := c.People[s.Person]
		return ok
	case model.SelectGroup:
		_, ok := c.selected.groups[s.Group()]
		return ok
	case model.SelectNetwork:
		_, ok := c.Networks[s.Name]
		return ok
	default:
		return true
	}
}

// Text formats a selector for display. A device is shown by its current name; a deleted device by its ID, because
// another device may now have the name. The same holds for a person. A local group is shown with its source once people
// in a directory own devices, because the directory may have a group of the same name.
func (c *Compiled) Text(s model.Selector) string {
	if s.Kind == model.SelectDevice && c.Exists(s) {
		s.Name, s.Device = c.anyDeviceOf(s).Name, ""
	}
	if p, ok := c.People[s.Person]; ok {
		current := c.People.Selector(p)
		s.Name, s.Person = current.Name, current.Person
	}
	if source, _ := model.SplitSource(s.Name); s.Kind == model.SelectGroup && source == "" && c.selected.hasDirectory {
		s.Name = model.SourceLocal + "/" + s.Name
	}
	return s.String()
}

// IsDevice reports whether an address belongs to a device or to a network behind a device.
func (c *Compiled) IsDevice(a netip.Addr) bool { return c.filter.IsDevice(a) }

// Outcome is the decision about a new flow.
type Outcome struct {
	From, To netip.Addr
	Port     model.Ports // one port, or ICMP
	Allowed  bool        // by the rules, once the owners have logged in
	Locked   bool        // the flow is allowed, but blocked until the owner of one of its ends has logged in
	Expiring bool        // the flow counts as denied, because only a rule that expires allows it
	Reason   filter.Reason
	Rule     model.Rule // the first matching rule, if Reason is filter.ByRule
	Alike    int        // number of other address pairs with the same decision
}

// CheckFlow returns an error unless the source and destination of a test or expectation describe a finite set of flows.
func CheckFlow(from, to model.Selector) error {
	single := func(s model.Selector) bool { return s.Kind == model.SelectDevice || s.Prefix.IsSingleIP() }
	switch {
	case !single(from) && from.Kind != model.SelectTag &&
		from.Kind != model.SelectUser && from.Kind != model.SelectGroup:
		return errors.New("the source must be a device, a tag, a user, a group or one address")
	case !single(to):
		return errors.New("the destination must be a device or one address")
	case len(to.Ports) != 1 || (to.Ports[0].Protocol != "icmp" && to.Ports[0].First != to.Ports[0].Last):
		return errors.New("the destination needs one port, or icmp")
	}
	return nil
}

// Test evaluates the flows between two selectors. It uses the devices' own addresses, not the networks behind the
// devices. It returns one Outcome for each IP version and decision. The result is empty if there are no flows or
// CheckFlow fails.
func (c *Compiled) Test(from, to model.Selector) []Outcome {
	if CheckFlow(from, to) != nil {
		return nil
	}
	type class struct {
		filter.Decision
		is4 bool
	}
	var all []Outcome
	index, port, sources := map[class]int{}, to.Ports[0], c.Addresses(from)
	for _, dst := range c.Addresses(to) {
		for _, src := range sources {
			if src.Is4() != dst.Is4() || src == dst {
				continue
			}
			d := c.filter.Explain(src, dst, protocolNumbers[port.Protocol], port.First)
			if i, ok := index[class{d, src.Is4()}]; ok {
				all[i].Alike++
				if src.Less(all[i].From) { // keep the example deterministic
					all[i].From, all[i].To = src, dst
				}
				continue
			}
			o := Outcome{
				From: src, To: dst, Port: port, Allowed: d.Allowed || d.Locked, Locked: d.Locked, Reason: d.Reason,
			}
			if d.Reason == filter.ByRule {
				o.Rule = c.Rules[c.origins[d.Rule]]
			}
			index[class{d, src.Is4()}], all = len(all), append(all, o)
		}
	}
	slices.SortFunc(all, func(a, b Outcome) int { return a.From.Compare(b.From) })
	return all
}

// Addresses returns the address of a selector for one address, or the own addresses of the selected devices.
func (c *Compiled) Addresses(s model.Selector) (all []netip.Addr) {
	if s.Kind == model.SelectPrefix {
		return []netip.Addr{s.Prefix.Addr()}
	}
	for d := range c.devicesOf(s) {
		all = append(all, d.Addresses...)
	}
	return all
}

// Allows reports whether the rules allow a new TCP connection.
func (c *Compiled) Allows(from netip.Addr, to netip.AddrPort) bool {
	return c.filter.Explain(from, to.Addr(), filter.TCP, to.Port()).Allowed
}

// Grant names what allows a new flow: a rule, a default or "built in". It returns "" if the flow is denied.
func (c *Compiled) Grant(from netip.Addr, to netip.AddrPort, protocol uint8) string {
	switch d := c.filter.Explain(from, to.Addr(), protocol, to.Port()); {
	case !d.Allowed:
		return ""
	case d.Reason == filter.ByRule && d.Rule < len(c.origins):
		r := c.Rules[c.origins[d.Rule]]
		return fmt.Sprintf("%.8s: %s to %s%s", r.ID, c.Text(r.From), c.Text(r.To), Until(r))
	case d.Reason == filter.ByDevices, d.Reason == filter.ByNetworks:
		return "default"
	}
	return "built in"
}

// Peers returns a function that reports whether a flow may be opened between a device and a branch's prefix, in either
// direction. The function is not safe for concurrent use.
func (c *Compiled) Peers() func(d *model.Device, branch netip.Prefix) bool {
	var last *model.Key
	var device filter.Party
	branches := map[netip.Prefix]filter.Party{}
	return func(d *model.Device, branch netip.Prefix) bool {
		if last == nil || *last != d.Key {
			last, device = new(d.Key), c.filter.PartyOf(appendSingles(slices.Clone(c.Branches[d.Key]), d.Addresses)...)
		}
		party, known := branches[branch]
		if !known {
			party = c.filter.PartyOf(branch)
			branches[branch] = party
		}
		return c.filter.Connects(device, party)
	}
}

// Breach is a violated expectation, with an example flow.
type Breach struct {
	Expectation model.Rule
	Outcome
}

// breaches tests the expectations of an allowed flow without the rules that expire, so that no expiry breaks one.
func (c *Compiled) breaches() (all []Breach) {
	permanent := sync.OnceValue(c.withoutExpiring)
	for _, e := range c.Expectations {
		b, isBroken := c.breach(e)
		if !isBroken && e.Expect == model.Allow && permanent() != c {
			b, isBroken = permanent().breach(e)
			b.Expiring = true
		}
		if isBroken {
			all = append(all, b)
		}
	}
	return all
}

func (c *Compiled) breach(e model.Rule) (_ Breach, isBroken bool) {
	for _, o := range c.Test(e.From, e.To) {
		if o.Allowed != (e.Expect == model.Allow) {
			return Breach{e, o}, true
		}
	}
	return Breach{}, false
}

// Effect says what a rule adds to the defaults.
type Effect int

// The effects of a rule.
const (
	Opens         Effect = iota
	NeverAsked           // neither end is a device, and only the flows of devices are filtered
	AllowedAnyway        // the defaults already allow these flows
)

// Effect returns the effect of a rule.
func (c *Compiled) Effect(r model.Rule) Effect {
	fromDevices, fromOthers := c.sides(r.From)
	toDevices, toOthers := c.sides(r.To)
	_, names := c.named(r.To)
	switch {
	case !fromDevices && !toDevices:
		return NeverAsked
	case names, fromDevices && toDevices && c.Devices == model.Deny,
		((fromDevices && toOthers) || (fromOthers && toDevices)) && c.Defaults.Networks == model.Deny,
		fromOthers && toDevices && !c.Unset() && !c.isRouted(r.From):
		return Opens
	}
	return AllowedAnyway
}

// isRouted reports whether all addresses of a selector are within a routed network, and the selector is not a gateway's
// address.
func (c *Compiled) isRouted(s model.Selector) bool {
	if s.Kind == model.SelectNetwork {
		return len(c.Routed[s.Name]) > 0
	}
	if s.Prefix.IsSingleIP() && slices.Contains(c.unrouted(), s.Prefix.Addr()) {
		return false
	}
	return slices.ContainsFunc(c.inbound(c.selected), func(p netip.Prefix) bool {
		return p.Overlaps(s.Prefix) && p.Bits() <= s.Prefix.Bits()
	})
}

// sides reports whether a selector may match device addresses, and whether it may match other addresses.
func (c *Compiled) sides(s model.Selector) (devices, others bool) {
	switch s.Kind {
	case model.SelectDevice, model.SelectTag, model.SelectUser, model.SelectGroup, model.SelectDevices:
		return true, false
	case model.SelectAny:
		return true, true
	case model.SelectPrefix:
		if s.Prefix.IsSingleIP() {
			return c.IsDevice(s.Prefix.Addr()), !c.IsDevice(s.Prefix.Addr())
		}
		all := append(allPrefixes(c.selected.branches), c.Pool...)
		covers := func(p netip.Prefix) bool { return p.Overlaps(s.Prefix) && p.Bits() <= s.Prefix.Bits() }
		return slices.ContainsFunc(all, s.Prefix.Overlaps), !slices.ContainsFunc(all, covers)
	default:
		return false, true
	}
}
