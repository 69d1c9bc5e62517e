package rules

import (
	"cmp"
	"maps"
	"net"
	"net/netip"
	"net/url"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/vpn/filter"
)

const (
	// maxLoginSkew is how far in the future a device login may have been created. It limits the time by which a gateway
	// with a fast clock can extend a login at the other gateways.
	maxLoginSkew = 5 * time.Minute
	// loginPoll is the longest wait for the end of a login. Timers do not follow steps of the wall clock.
	loginPoll = 500 * time.Millisecond
)

// LoginState is the state of a device that needs a login of its owner.
type LoginState struct {
	Lifetime time.Duration // the shortest lifetime among the requirements that select the device
	Login    model.GrantID // zero if the device is locked
	Until    time.Time     // when the login ends; zero if the device is locked
}

// Locked reports whether the device has no login.
func (s LoginState) Locked() bool { return s.Until.IsZero() }

// needingLogin returns the devices to which a requirement's selector applies. Unlike in a rule, a group includes its
// disabled members, and a directory's group includes the owners without a known group. Otherwise a device would be
// unlocked when its owner loses access.
func (s State) needingLogin(devices model.Selector, x selection) (keys []model.Key) {
	if devices.Kind != model.SelectGroup {
		return x.keys(devices)
	}
	source, _ := model.SplitSource(devices.Group())
	for key, d := range s.Selectable {
		owner, known := s.People[d.OwnerID]
		mayBeMember := d.OwnerID != "" && source != "" && (!known || (owner.Source == source && len(owner.Groups) == 0))
		if mayBeMember || devices.Selects(owner) {
			keys = append(keys, key)
		}
	}
	return keys
}

// NeedingLogin returns the devices to which a login requirement applies, in no order. The slice is shared.
func (c *Compiled) NeedingLogin(r model.LoginRequirement) []model.Key {
	return c.needingLogin(r.Devices, c.selected)
}

// loginStates returns the state at s.Now of each device that needs a login. It also returns the next time at which a
// state may change by itself, or the zero time.
func (s State) loginStates(x selection) (states map[model.Key]LoginState, next time.Time) {
	states = map[model.Key]LoginState{}
	for _, r := range s.LoginPolicy.Requirements {
		for _, key := range s.needingLogin(r.Devices, x) {
			if other, ok := states[key]; !ok || r.Lifetime < other.Lifetime {
				states[key] = LoginState{Lifetime: r.Lifetime}
			}
		}
	}
	for _, l := range s.DeviceLogins {
		state, required := states[l.Device]
		// a shortened lifetime applies at once
		begin, end := l.Created.Add(-maxLoginSkew), l.Created.Add(state.Lifetime)
		if l.Expires.Before(end) {
			end = l.Expires
		}
		if !required || l.OwnerID != s.Selectable[l.Device].OwnerID || !s.Now.Before(end) {
			continue
		}
		change := end
		if s.Now.Before(begin) {
			change = begin
		} else if end.After(state.Until) {
			states[l.Device] = LoginState{state.Lifetime, l.ID, end}
		}
		if next.IsZero() || change.Before(next) {
			next = change
		}
	}
	return states, next
}

// addLogin adds the login requirements to a filter policy.
func (s State) addLogin(p *filter.Policy, x selection, states map[model.Key]LoginState) {
	if len(states) == 0 {
		return
	}
	p.Login.Pages = s.Pages
	for key, state := range states {
		prefixes := append(appendSingles(nil, s.Selectable[key].Addresses), x.branches[key]...)
		p.Login.Required = append(p.Login.Required, prefixes...)
		if state.Locked() {
			p.Login.Locked = append(p.Login.Locked, prefixes...)
		}
	}
	for _, to := range s.LoginPolicy.Destinations {
		p.Login.Exempt = append(p.Login.Exempt, filter.Destination{To: len(p.Sets), Ports: filterPorts(to.Ports)})
		p.Sets = append(p.Sets, s.set(to, x))
	}
}

// addPages sets l.Pages, l.InnerPage and l.NamedPage. These ports are open regardless of the rules, so only members
// that serve the page count. If a gateway could not open its admin port, another program may be listening there.
func (l *Layout) addPages(members []model.Gateway, self gateway.ID, innerPort uint16) {
	add := func(addresses []netip.Addr, port uint16) {
		for _, a := range addresses {
			if a = a.Unmap(); a.IsGlobalUnicast() && port != 0 {
				l.Pages = append(l.Pages, netip.AddrPortFrom(a, port))
			}
		}
	}
	if slices.ContainsFunc(members, func(g model.Gateway) bool { return g.Node == self && g.Admin != "" }) {
		add(l.Inner, innerPort)
	}
	if len(l.Pages) > 0 {
		l.InnerPage = l.Pages[0]
	}
	for _, g := range members {
		if IsRemoteURL(g.Admin) {
			addresses, _ := listensAt(g)
			_, adminPort := listensAt(model.Gateway{Admin: g.Admin})
			add(addresses, adminPort[0])
		}
		l.NamedPage = l.NamedPage || hasHostName(cmp.Or(g.AdminURL, g.Admin))
	}
	slices.SortFunc(l.Pages, netip.AddrPort.Compare)
	l.Pages = slices.Compact(l.Pages)
}

// hasHostName reports whether another host must look up a name to open a gateway's admin URL.
func hasHostName(admin string) bool {
	u, err := url.Parse(admin)
	return err == nil && IsRemoteURL(admin) && net.ParseIP(u.Hostname()) == nil
}

// IsRemoteURL reports whether a gateway's admin URL is set and can be opened on other hosts.
func IsRemoteURL(admin string) bool {
	u, err := url.Parse(admin)
	if err != nil {
		return false
	}
	a, _ := netip.ParseAddr(u.Hostname())
	return u.Hostname() != "" && u.Hostname() != "localhost" && !a.IsLoopback()
}

// readLogins updates the login policy, the device logins and the time in s. It reports whether a login state may have
// changed.
func (r *Enforcer) readLogins(s *State, stale staleRules) (differs bool, err error) {
	s.Now = r.cfg.Now()
	differs = r.current.loginChangeDue(s.Now)
	if stale.all || stale.rulebook {
		if s.LoginPolicy, err = r.cfg.Store.LoginPolicy(); err != nil {
			return false, err
		}
	}
	if len(s.LoginPolicy.Requirements) == 0 {
		s.DeviceLogins = nil
	} else if stale.all || stale.rulebook || stale.people || stale.logins {
		was := s.DeviceLogins
		s.DeviceLogins, err = r.cfg.DeviceLogins()
		differs = differs || !slices.Equal(was, s.DeviceLogins)
	}
	return differs, err
}

func (c *Compiled) loginChangeDue(now time.Time) bool {
	return !c.loginChange.IsZero() && !now.Before(c.loginChange)
}

// loginTimer returns a channel that fires no later than when a login state changes by itself. It returns nil if no such
// change is ahead, or if the last update has failed, because all traffic is dropped then.
func (r *Enforcer) loginTimer(failed bool) <-chan time.Time {
	at := r.Latest().loginChange
	if at.IsZero() || failed {
		return nil
	}
	return time.After(min(at.Sub(r.cfg.Now()), loginPoll))
}

// Latest returns the rules of the last successful update. Unlike Current, it neither reads the store nor waits for an
// update.
func (r *Enforcer) Latest() *Compiled { return r.latest.Load() }

// Include makes sure that the filter knows a device as it is stored, if logins are required. Call it before the device
// gets a session. Run updates the filter only after a pause, and until then a new device would be allowed what needs a
// login.
func (r *Enforcer) Include(key model.Key) {
	latest := r.Latest()
	if len(latest.LoginPolicy.Requirements) == 0 {
		return
	}
	if d, err := r.cfg.Store.Device(key); err != nil || selectableOf(d).equal(latest.Selectable[key]) {
		return
	}
	// the store may not have reported the change yet
	r.onChange([]cluster.Ref{{Kind: "device", ID: model.KeyString(key)}})

	_, _ = r.Current() // after an error the filter denies everything, and Run reports the error
}

// Login returns the login state of a device, and whether the device needs a login.
func (c *Compiled) Login(key model.Key) (state LoginState, required bool) {
	state, required = c.logins[key]
	return state, required
}

// ChangedLogins returns the devices whose login state differs from that in the earlier rules, which may be nil.
func (c *Compiled) ChangedLogins(earlier *Compiled) (keys []model.Key) {
	if earlier == nil {
		return slices.Collect(maps.Keys(c.logins))
	}
	if earlier == c {
		return nil
	}
	for key, state := range c.logins {
		if state != earlier.logins[key] {
			keys = append(keys, key)
		}
	}
	for key := range earlier.logins {
		if _, ok := c.logins[key]; !ok {
			keys = append(keys, key)
		}
	}
	return keys
}
