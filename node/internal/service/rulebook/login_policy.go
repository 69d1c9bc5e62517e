package rulebook

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"slices"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/internal/gateway"
	"gatemesh/node/api"
	"gatemesh/node/internal/problem"
	"gatemesh/node/internal/rules"
	"gatemesh/node/internal/service/request"
)

// ShowLoginPolicy implements [api.ShowLoginPolicy].
func (s *Service) ShowLoginPolicy(context.Context) (api.LoginPolicy, error) {
	c, err := s.Current()
	if err != nil {
		return api.LoginPolicy{}, err
	}
	out := api.LoginPolicy{Requirements: []api.LoginRequirement{}, Destinations: []string{}}
	for _, r := range c.LoginPolicy.Requirements {
		out.Requirements = append(out.Requirements, describeRequirement(c, r))
	}
	for _, to := range c.LoginPolicy.Destinations {
		out.Destinations = append(out.Destinations, to.String())
	}
	out.URL = s.LoginURL(c)
	return out, nil
}

func describeRequirement(c *rules.Compiled, r model.LoginRequirement) api.LoginRequirement {
	out := api.LoginRequirement{
		Devices:  c.Text(r.Devices),
		Lifetime: int(r.Lifetime / time.Second),
		Problem:  rules.MissingEnd(c, r.Devices),
	}
	var ownerless []string
	for key, d := range c.NeedingLogin(r) {
		out.Selected++
		if state, _ := c.Login(key); state.Locked() {
			out.Locked++
		}
		if d.OwnerID == "" {
			ownerless = append(ownerless, d.Name)
		}
	}
	if out.Ownerless = len(ownerless); out.Ownerless > 0 {
		slices.Sort(ownerless)
		out.Problem = "nobody can log in for devices without an owner: " + api.NameFew(ownerless)
	}
	return out
}

// RequireLogin implements [api.RequireLogin].
func (s *Service) RequireLogin(ctx context.Context, want api.LoginRequirementChange) (api.LoginPolicy, error) {
	err := request.DoOnce(ctx, s.store, func(ctx context.Context) error {
		r, err := s.planRequirement(want)
		if err != nil {
			return err
		}
		simulate := func(state rules.State) rules.State {
			state.LoginPolicy.Requirements = state.LoginPolicy.Requirements.With(r)
			return state
		}
		return s.KeepingExpectations(ctx, want.Force, simulate, s.Reporting(ctx, simulate, func() error {
			return request.DeviceError("", s.store.SetLoginRequirement(ctx, r))
		}))
	})
	if err != nil {
		return api.LoginPolicy{}, err
	}
	return s.ShowLoginPolicy(ctx)
}

// planRequirement checks a change, and returns the argument for [cluster.Store.SetLoginRequirement].
func (s *Service) planRequirement(want api.LoginRequirementChange) (r model.LoginRequirement, err error) {
	c, err := s.Current()
	if err != nil {
		return r, err
	}
	ends := s.Ends(c)
	existing := c.LoginPolicy.Requirements
	devices, err := model.ParseSelector(want.Devices)
	if err != nil || (devices.Kind != model.SelectTag && devices.Kind != model.SelectGroup) {
		return r, fault.Errorf(fault.Invalid, "write tag:NAME or group:NAME", "%.80q is neither a tag nor a group",
			want.Devices)
	}
	written := devices.Name
	if existing.Index(devices) < 0 { // resolve the short name of a directory group
		if devices, err = ends.Parse("devices", want.Devices); err != nil {
			return r, err
		}
	}
	exists := existing.Index(devices) >= 0
	if want.Lifetime == 0 && !exists {
		return r, fault.Errorf(fault.NotFound, "`gatemesh rule login list` lists the requirements",
			"no login is required for %s", devices)
	} else if want.Lifetime == 0 {
		return model.LoginRequirement{Devices: devices}, nil
	}
	seconds := min(max(want.Lifetime, 0), int(2*model.MaxLoginLifetime/time.Second)) // prevents an overflow
	if r, err = model.NewLoginRequirement(devices, time.Duration(seconds)*time.Second); err != nil {
		return r, fault.Errorf(fault.Invalid, "", "%v", err)
	}
	if want.Force || exists {
		return r, nil
	}
	if devices.Kind == model.SelectGroup {
		if _, err := FindLoginGroup(ends.Groups(), written, "add --force"); err != nil {
			return r, err
		}
	}
	if described := describeRequirement(c, r); described.Ownerless > 0 {
		return r, fault.Errorf(fault.Invalid, "give them an owner first, or add --force to lock them",
			"%s", described.Problem)
	}
	if err := ends.CheckExists(devices, ", or add --force"); err != nil {
		return r, err
	}
	if s.LoginURL(c) == "" {
		return r, fault.Errorf(fault.Invalid, "start a gateway with --admin :7443, or add --force", "%s", noLoginPage)
	}
	return r, nil
}

const noLoginPage = "no gateway serves the web page at an address that devices can reach, so owners cannot log in"

// LoginURL returns the URL of the page at which owners unlock their devices, or "" if no gateway serves the page at an
// address that devices can reach.
func (s *Service) LoginURL(c *rules.Compiled) string {
	gateways := s.store.Members()
	inner := c.InnerPage
	if port := s.cfg.Admin(); port != nil && port.Proxied {
		inner = netip.AddrPort{}
	}
	return chooseLoginURL(gateways, s.cfg.Self, inner)
}

// chooseLoginURL prefers a host name at the admin port, because a trusted certificate works only under that name. The
// next choice is the address inside the tunnel, which survives a failover. inner is zero if the page is not served
// there, or is behind a reverse proxy.
func chooseLoginURL(gateways []model.Gateway, self gateway.ID, inner netip.AddrPort) (chosen string) {
	for _, g := range gateways {
		page := cmp.Or(g.AdminURL, g.Admin)
		if !rules.IsRemoteURL(page) {
			continue
		}
		if g.Node != self {
			chosen = cmp.Or(chosen, page)
			continue
		}
		if u, err := url.Parse(g.Admin); err == nil && inner.IsValid() && net.ParseIP(u.Hostname()) != nil {
			return "https://" + inner.String()
		}
		return page
	}
	return chosen
}

// checkLoginPolicy warns of requirements that have no effect, and of devices that cannot be unlocked.
func (s *Service) checkLoginPolicy() (all []api.Check) {
	c, err := s.Current()
	if err != nil || len(c.LoginPolicy.Requirements) == 0 {
		return nil // checkRules reports the error
	}
	warn := func(text, hint string) {
		all = append(all, problem.LoginPolicy.New(text, hint))
	}
	for _, r := range c.LoginPolicy.Requirements {
		d := describeRequirement(c, r)
		hint := "check the name, or remove the requirement"
		if d.Ownerless > 0 {
			hint = "give them an owner, or remove the tag"
		}
		if d.Problem != "" {
			warn(fmt.Sprintf("%s requires a login, but %s", d.Devices, d.Problem), hint)
		}
	}
	if page := s.LoginURL(c); page == "" {
		warn(noLoginPage, "start a gateway with --admin :7443")
	}
	return all
}

// DeviceLogin returns the API form of a device's login state, or nil if the device needs no login. The rules may be
// nil.
func DeviceLogin(c *rules.Compiled, key model.Key) *api.DeviceLogin {
	if c == nil {
		return nil
	}
	state, required := c.Login(key)
	if !required {
		return nil
	}
	out := &api.DeviceLogin{Lifetime: int(state.Lifetime / time.Second)}
	if !state.Locked() {
		out.Until = &state.Until
		out.ID = state.Login.String()
	}
	return out
}

// LatestLogin is DeviceLogin for lists of devices: it does not wait for changes to be applied.
func (s *Service) LatestLogin(key model.Key) *api.DeviceLogin {
	return DeviceLogin(s.cfg.Rules.Latest(), key)
}

// LoginWithURL is DeviceLogin for a single device, which may just have been added. The result has a URL.
func (s *Service) LoginWithURL(key model.Key) *api.DeviceLogin {
	if policy, err := s.store.LoginPolicy(); err != nil || len(policy.Requirements) == 0 {
		return nil
	}
	c, err := s.Current()
	if err != nil { // checkRules reports the error
		return s.LatestLogin(key)
	}
	login := DeviceLogin(c, key)
	if login != nil {
		login.URL = s.LoginURL(c)
	}
	return login
}

// FindLoginGroup is like FindGroup, but refuses a name without a source if it would mean a local group without members.
// ifEmpty is the hint for a caller who does mean that group.
func FindLoginGroup(groups []api.Group, text, ifEmpty string) (id string, err error) {
	id, err = rules.FindGroup(groups, text)
	written, _ := model.SplitSource(text)
	found, _ := model.SplitSource(id)
	hasMembers := slices.ContainsFunc(groups, func(g api.Group) bool { return g.ID == id && g.People > 0 })
	if err == nil && written == "" && found == "" && !hasMembers {
		return "", rules.UnknownGroup(groups, text, "; for an empty local group, "+ifEmpty)
	}
	return id, err
}
