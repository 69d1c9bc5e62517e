package files

import (
	"cmp"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/internal/gateway"
	"gatemesh/internal/hostport"
	"gatemesh/node/api"
	"gatemesh/node/internal/devicefile"
	"gatemesh/node/internal/monitor/verdict"
)

// Plan returns the next configuration file of a device. The parameter old is the device's previous public key, and
// the parameter key is its new public key; they may be equal. The parameter own lists the networks behind the device.
func (s *Service) Plan(old, key model.Key, o api.FileOptions, own []model.BranchNetwork) (model.DeviceFile, error) {
	f, gateways, err := s.PlanCommon(old, o, own)
	f.Backups = gateways.Backups(key, f)
	return f, err
}

// PlanClient is Plan for a new device with the gatemesh client. That client tolerates a host name that does not
// resolve, and may well resolve a name that the gateways cannot.
func (s *Service) PlanClient(key model.Key) (model.DeviceFile, error) {
	settings, err := s.Settings()
	if err != nil {
		return model.DeviceFile{}, err
	}
	settings.Gateways = s.clientGateways()
	f, err := s.planFileWith(settings, func(string) bool { return false }, key, api.FileOptions{}, nil)
	f.Backups = settings.Gateways.Backups(key, f)
	return f, err
}

// PlanCommon is Plan without the choice of backup gateways, which differs per device.
func (s *Service) PlanCommon(
	old model.Key, o api.FileOptions, own []model.BranchNetwork,
) (model.DeviceFile, devicefile.Gateways, error) {
	settings, err := s.Settings()
	if err != nil {
		return model.DeviceFile{}, nil, err
	}
	f, err := s.planFileWith(settings, s.hostNames.isUnknown, old, o, own)
	return f, settings.Gateways, err
}

// planFileWith is PlanCommon with the given settings. It chooses no endpoint for which the function unusable
// returns true.
func (s *Service) planFileWith(
	settings devicefile.Settings, unusable func(endpoint string) bool,
	old model.Key, o api.FileOptions, own []model.BranchNetwork,
) (model.DeviceFile, error) {
	current, err := s.CurrentKey()
	if err != nil {
		return model.DeviceFile{}, err
	}
	f, err := devicefile.WithOptions(s.store.DeviceFile(old), o)
	if err != nil {
		return f, err
	}
	gateways := settings.Gateways
	f.Settings = settings.Mark(f, own)
	f.ClusterKey = current
	f.Imported = false
	f.Renewed = false
	wanted := f.Endpoint
	if f.Endpoint, f.Gateway = gateways.Endpoint(f); f.Endpoint == "" {
		if f.Endpoint, f.Gateway, err = s.newEndpoint(gateways, unusable); err != nil {
			return f, err
		}
	}
	if o.Endpoint != nil {
		_, port, _ := hostport.Split(wanted) // WithOptions has checked it
		f.OtherPort = port != s.cfg.Engine.Port()
	}
	f.OtherPort = f.OtherPort && f.Endpoint == wanted
	f.AtPublicName = f.Endpoint == devicefile.PublicEndpointOf(settings.Names)
	var coming []netip.Prefix
	if s.store.Branch(old).Key != old { // the device is being added
		coming = model.BranchPrefixesOf(own)
	}
	routes, err := s.clusterRoutes(gateways, coming...)
	f.Routes, f.RouteSetting = routes.Mark(f, own), routes.SettingMark(f)
	f.DefaultDNS = settings.OffersResolver(f, own) && s.cfg.DNS.ResolversWork()
	return f, err
}

// Settings returns what the files of all devices currently have in common.
func (s *Service) Settings() (devicefile.Settings, error) {
	gateways := s.Gateways()
	routes, err := s.clusterRoutes(gateways)
	if err != nil {
		return devicefile.Settings{}, err
	}
	dns := s.store.AdminSetting(model.SettingDeviceDNS)
	mtuText := s.store.AdminSetting(model.SettingDeviceMTU)
	names := s.store.DNS(nil)
	pool, err := s.store.PoolInUse()
	if err != nil {
		return devicefile.Settings{}, err
	}
	mtu, _ := strconv.Atoi(mtuText) // 0 if empty
	return devicefile.Settings{
		Gateways: gateways,
		Routes:   routes,
		DNS:      dns,
		MTU:      mtu,
		Names:    names,
		Inner:    pool.InnerAddresses(),
		Closed:   s.store.Defaults().Networks == model.Deny,
	}, nil
}

// Gateways is like clientGateways, but marks the gateways whose host names do not resolve. Such names must not
// appear in the file of a stock WireGuard client.
func (s *Service) Gateways() devicefile.Gateways {
	all := s.clientGateways()
	for i, g := range all {
		if s.hostNames.isUnknown(g.Public) {
			all[i].Unresolved, all[i].Distinct = true, false
		}
	}
	return all
}

// clientGateways returns the current cluster members for gatemesh clients, excluding suspended gateways.
func (s *Service) clientGateways() devicefile.Gateways {
	members := s.store.Members()
	isAlive := func(n gateway.ID) bool { return n == s.cfg.Self || s.cfg.Peers.Of(n).Alive() }
	all := devicefile.NewGateways(members, isAlive)
	for i, g := range all {
		all[i].Private = s.cfg.Sessions.HasPrivateAddress(g.Gateway)
	}
	return all
}

// PublicEndpoint returns the cluster's public name with its port; "" if it has none.
func (s *Service) PublicEndpoint() string {
	return devicefile.PublicEndpointOf(s.store.DNS(nil))
}

// wg-quick rejects a whole file if one endpoint does not resolve. So each gateway looks up the host names that it would
// write into configuration files, and omits those that do not exist.

// newEndpoint chooses the endpoint for a file that has none, and also returns the gateway that owns the address. It
// tries the cluster's public name, then this gateway's endpoint, then the endpoint of another live gateway. It returns
// a *fault.Error if all of them are unusable, because their names do not resolve. A gateway that dials out
// prefers the nearest public gateway to a private address that nobody has chosen.
func (s *Service) newEndpoint(
	gateways devicefile.Gateways, unusable func(endpoint string) bool,
) (string, gateway.ID, error) {
	public := s.PublicEndpoint()
	if public != "" && !unusable(public) {
		return public, gateway.ID{}, nil
	}
	own, node := s.defaultEndpoint()
	if own == s.PrivateEndpoint() && s.cfg.Sessions.DialsOut(s.cfg.Self) {
		if g, ok := s.nearestPublic(gateways); ok {
			return g.Public, g.Node, nil
		}
	}
	if !unusable(own) {
		return own, node, nil
	}
	for _, g := range gateways {
		if g.Alive && g.Distinct && !g.IP.IsLoopback() {
			return g.Public, g.Node, nil
		}
	}
	return "", gateway.ID{}, fault.Errorf(fault.Unavailable,
		"correct it with `gatemesh gateway set NAME --public HOST:PORT`; if only devices can resolve the name, add the name to /etc/hosts on the gateways",
		"this gateway's public name %s does not resolve, so wg-quick would refuse the file", hostNameOf(own))
}

// nearestPublic returns the nearest live gateway that has a public address of its own, or false if there is none.
func (s *Service) nearestPublic(gateways devicefile.Gateways) (devicefile.Gateway, bool) {
	public := slices.DeleteFunc(slices.Clone(gateways), func(g devicefile.Gateway) bool {
		return !g.Alive || !g.Distinct || g.Private || g.Ephemeral
	})
	if len(public) == 0 {
		return devicefile.Gateway{}, false
	}
	return slices.MinFunc(public, func(a, b devicefile.Gateway) int {
		return cmp.Compare(s.cfg.Peers.Of(a.Node).Distance, s.cfg.Peers.Of(b.Node).Distance)
	}), true
}

// Notes returns [api.FileContents.Notes] for a device with the file f and the networks own. name is the device's
// name, or "NAME" for several devices.
func (s *Service) Notes(
	settings devicefile.Settings, f model.DeviceFile, own []model.BranchNetwork, name string,
) []api.Check {
	notes := settings.DNSNotes(f, own)
	entry := settings.Gateways.EntryOf(f)
	if g := settings.Gateways.ByEndpoint(f.Endpoint); !g.Node.IsZero() {
		entry.Balancer = s.cfg.Sessions.BalancerOf(g.Node)
	}
	if c, atRisk := verdict.OfNewFile(f, entry); atRisk {
		c.Hint = strings.ReplaceAll(c.Hint, "NAME", name)
		notes = append(notes, c)
	}
	return notes
}

// clusterRoutes returns the cluster's routes. The coming argument lists the prefixes of a branch that is being added,
// which are included in the result.
func (s *Service) clusterRoutes(gateways devicefile.Gateways, coming ...netip.Prefix) (r devicefile.Routes, err error) {
	pool, err := s.store.PoolInUse()
	if err != nil {
		return r, err
	}
	networks, err := s.store.NetworksWithoutRoutes()
	if err != nil {
		return r, err
	}
	setting := s.store.AdminSetting(model.SettingDeviceAllowedIPs)
	summaryText := s.store.AdminSetting(model.SettingBranchSummary)
	summary, _ := model.ParseBranchSummary(summaryText) // both settings were validated when set
	r.Setting, r.SettingCluster, _ = model.ParseAllowedIPs(setting)
	for _, n := range networks {
		r.Networks = append(r.Networks, n.Prefixes...)
	}
	for _, g := range gateways {
		r.Gateways = append(append(r.Gateways, g.IP), g.Virtual...)
	}
	usable, reserved := s.store.BranchPrefixes()
	branches := slices.Concat(usable, coming)
	r.Pool = pool.All()
	r.Networks = slices.DeleteFunc(r.Networks, model.IsDefaultRoute)
	r.Ranges = model.NewRanges(r.Pool, r.Networks, branches, reserved)
	r.Networks = append(r.Networks, summary...)
	r.AddBranches(branches)
	return r, nil
}

// PrivateEndpoint returns the value for [api.Status.PrivateEndpoint].
func (s *Service) PrivateEndpoint() string {
	if s.cfg.KnowsPublic {
		return ""
	}
	return s.cfg.Membership.PrivateEndpoint()
}

// ErrNoWireGuardKey means that the cluster has no WireGuard key for new files.
var ErrNoWireGuardKey = fault.Errorf(fault.Unavailable, "`gatemesh key rotate wireguard` makes one",
	"no WireGuard key is valid")

// CurrentKey returns the public key that new files get.
func (s *Service) CurrentKey() (model.Key, error) {
	keys := s.store.WireGuardKeys()
	if len(keys) == 0 {
		return model.Key{}, ErrNoWireGuardKey
	}
	return keys[0].Public, nil
}

// defaultEndpoint returns the default endpoint for configuration files, and the gateway that owns the address. If the
// public address is the host's own and a virtual address is in the same prefix, the virtual address is used instead. An
// address that an administrator configured is not replaced.
func (s *Service) defaultEndpoint() (string, gateway.ID) {
	public := s.cfg.Membership.Self().Public
	own := netip.AddrPortFrom(s.cfg.Mesh.Addrs().Default, s.cfg.Engine.Port())
	for _, p := range s.cfg.Virtual.Own() {
		if public == own.String() && p.Contains(own.Addr()) {
			return netip.AddrPortFrom(p.Addr(), own.Port()).String(), gateway.ID{}
		}
	}
	return public, s.cfg.Self
}
