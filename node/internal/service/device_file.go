package service

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/node/api"
	"gatemesh/node/api/wgquick"
	"gatemesh/node/internal/clientkind"
	"gatemesh/node/internal/devicefile"
	"gatemesh/node/internal/membership"
	"gatemesh/node/internal/monitor/devices"
	"gatemesh/node/internal/monitor/verdict"
	"gatemesh/node/internal/problem"
)

// RenewDeviceFile implements [api.RenewDeviceFile].
func (s *Service) RenewDeviceFile(ctx context.Context, ref string, o api.FileOptions) (api.FileContents, error) {
	d, err := s.store.FindDevice(ref)
	if err == nil { // an unchanged file is not written, but still reveals the preshared key
		err = s.checkAhead(ctx, "change", d)
	}
	if err != nil {
		return api.FileContents{}, deviceError(ref, err)
	}
	old := s.store.DeviceFile(d.Key)
	f, err := s.planFile(d.Key, d.Key, o, d.Networks)
	if err == nil {
		f.Renewed = old.Renewed || !slices.Equal(old.Backups, f.Backups)
		err = done(s.store.SetDeviceFile(once(ctx), d.Key, f))
	}
	if err != nil {
		return api.FileContents{}, deviceError(ref, err)
	}
	if d.PresharedKey != (model.Key{}) {
		s.audit(ctx, "show", "preshared key of device "+d.Name)
	}
	return s.renewedEnrolment(d)
}

// newPresharedKey returns a random key, or the zero key if the caller wants no preshared key.
func newPresharedKey(none bool) *model.Key {
	k := new(model.Key)
	if !none {
		_, _ = rand.Read(k[:]) // never fails
	}
	return k
}

// planFile returns the next configuration file of a device. The parameter old is the device's previous public key, and
// the parameter key is its new public key; they may be equal. The parameter own lists the networks behind the device.
func (s *Service) planFile(old, key model.Key, o api.FileOptions, own []model.BranchNetwork) (model.DeviceFile, error) {
	f, gateways, err := s.planCommonFile(old, o, own)
	f.Backups = gateways.Backups(key, f)
	return f, err
}

// planClientFile is planFile for a new device with the gatemesh client. That client tolerates a host name that does not
// resolve, and may well resolve a name that the gateways cannot.
func (s *Service) planClientFile(key model.Key) (model.DeviceFile, error) {
	settings, err := s.fileSettings()
	if err != nil {
		return model.DeviceFile{}, err
	}
	settings.Gateways = s.clientGateways()
	f, err := s.planFileWith(settings, func(string) bool { return false }, key, api.FileOptions{}, nil)
	f.Backups = settings.Gateways.Backups(key, f)
	return f, err
}

// planCommonFile is planFile without the choice of backup gateways, which differs per device.
func (s *Service) planCommonFile(
	old model.Key, o api.FileOptions, own []model.BranchNetwork,
) (model.DeviceFile, devicefile.Gateways, error) {
	settings, err := s.fileSettings()
	if err != nil {
		return model.DeviceFile{}, nil, err
	}
	f, err := s.planFileWith(settings, s.hostNames.isUnknown, old, o, own)
	return f, settings.Gateways, err
}

// planFileWith is planCommonFile with the given settings. It chooses no endpoint for which the function unusable
// returns true.
func (s *Service) planFileWith(
	settings devicefile.Settings, unusable func(endpoint string) bool,
	old model.Key, o api.FileOptions, own []model.BranchNetwork,
) (model.DeviceFile, error) {
	r := s.running.Load()
	current, err := s.currentKey()
	if err != nil {
		return model.DeviceFile{}, err
	}
	f, err := devicefile.WithOptions(s.store.DeviceFile(old), o)
	if err != nil {
		return f, err
	}
	gateways := settings.Gateways
	f.ClusterKey, f.Imported, f.Renewed, f.Settings = current, false, false, settings.Mark(f, own)
	wanted := f.Endpoint
	if f.Endpoint, f.Gateway = gateways.Endpoint(f); f.Endpoint == "" {
		if f.Endpoint, f.Gateway, err = s.newEndpoint(r, gateways, unusable); err != nil {
			return f, err
		}
	}
	if o.Endpoint != nil {
		_, port, _ := membership.SplitPort(wanted) // WithOptions has checked it
		f.OtherPort = port != r.Engine.Port()
	}
	f.OtherPort = f.OtherPort && f.Endpoint == wanted
	f.AtPublicName = f.Endpoint == devicefile.PublicEndpointOf(settings.Names)
	var coming []netip.Prefix
	if s.store.Branch(old).Key != old { // the device is being added
		coming = model.BranchPrefixesOf(own)
	}
	routes, err := s.clusterRoutes(gateways, coming...)
	f.Routes, f.RouteSetting = routes.Mark(f, own), routes.SettingMark(f)
	f.DefaultDNS = settings.OffersResolver(f, own) && r.DNS.ResolversWork()
	return f, err
}

// enrolment returns what a device needs to connect, based on its recorded configuration file.
func (s *Service) enrolment(d model.Device) (api.FileContents, error) {
	f := s.store.DeviceFile(d.Key)
	if f.Endpoint == "" {
		return api.FileContents{}, fault.Errorf(fault.Unavailable, "find a gateway's public address with `gatemesh gateway list`, then pass it to `gatemesh device rekey` with --endpoint",
			"device %s has no valid endpoint", d.Name)
	}
	settings, err := s.fileSettings()
	if err != nil {
		return api.FileContents{}, err
	}
	e := settings.FileContents(f, d.Networks)
	e.Notes = s.fileNotes(settings, f, d.Networks, d.Name)
	if d.Blocked {
		e.Notes = append(e.Notes, api.Check{
			Name: api.NoteBlocked, Result: api.Warn,
			Text: "the device is disabled, because an earlier device with its key was removed while it was restricted or in a configuration file",
			Hint: "an administrator can run `gatemesh device enable " + d.Name + "`",
		})
	}
	e.PresharedKey = cluster.KeyText(d.PresharedKey)
	gateways := s.store.Gateways()
	e.Device, e.Backups = s.device(d, nil, devices.Stats{}), devicefile.BackupsOf(f, gateways)
	e.Device.Login = s.loginWithURL(d.Key)
	e.Text = wgquick.Template(e)
	return e, nil
}

// renewedEnrolment is like enrolment, but also says what the file omits, for a comparison with the old file. That names
// the addresses of all gateways, so it is not for the role user.
func (s *Service) renewedEnrolment(d model.Device) (api.FileContents, error) {
	e, err := s.enrolment(d)
	if err != nil || !e.FollowsNetworks {
		return e, err
	}
	settings, err := s.fileSettings()
	if err != nil {
		return api.FileContents{}, err
	}
	e.Omitted = settings.Routes.Omitted(s.store.DeviceFile(d.Key), d.Networks).Prefixes()
	return e, nil
}

func (s *Service) fileSettings() (devicefile.Settings, error) {
	gateways := s.fileGateways()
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
		Gateways: gateways, Routes: routes, DNS: dns, MTU: mtu, Names: names, Inner: pool.InnerAddresses(),
		Closed: s.store.Defaults().Networks == model.Deny,
	}, nil
}

// fileProblems returns the problems of a device's last configuration file. The problem argument is the result of
// fileGateways.problem.
func (s *Service) fileProblems(d *model.DeviceRecord, problem string, v *deviceView) (all []string) {
	add := func(wrong bool, problem string) {
		if wrong {
			all = append(all, problem)
		}
	}
	add(problem != "", problem)
	add(v.Gateways.Strands(*d.File), api.FileStranded)
	add(v.Routes.Outdated(*d.File, d.Networks, func(p netip.Prefix) bool { return v.peers(&d.Device, p) }),
		api.FileOldRoutes)
	add(v.Outdated(*d.File, d.Networks), api.FileOldSettings)
	add(s.cfg.Assessor.UsesOlderFile(d.Key, d.File, v.stats), api.FileNotInUse)
	return all
}

// addFile copies the details of the device's last configuration file into d.
func addFile(d *api.Device, f *model.DeviceFile, v *deviceView) {
	if c := f.Client; c != nil {
		d.Client = &api.DeviceClient{Version: c.Version, OS: c.OS, Hostname: c.Hostname}
		if c.Degraded != "" && d.Gateway != "" {
			d.Client.Degraded, d.Problems = c.Degraded, append(d.Problems, api.ClientDegraded)
		}
	}
	if f.Endpoint != "" {
		d.File = &api.DeviceFile{
			For: clientkind.Of(f.Kind).Name, Endpoint: f.Endpoint, Backups: []string{}, NoBackups: f.NoBackups,
		}
		if devicefile.OmitsEndpoint(*f) {
			d.File.Endpoint = ""
		}
		for _, b := range f.Backups {
			d.File.Backups = append(d.File.Backups, gatewayName(b.Node, v.names))
		}
	}
}

// fileGateways is like clientGateways, but marks the gateways whose host names do not resolve. Such names must not
// appear in the file of a stock WireGuard client.
func (s *Service) fileGateways() devicefile.Gateways {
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
	all := devicefile.NewGateways(members, func(n gateway.ID) bool { return n == s.self || s.peers.Of(n).Alive() })
	for i, g := range all {
		all[i].Private = s.sessions.HasPrivateAddress(g.Gateway)
	}
	return all
}

// DNS implements [api.ShowDNS].
func (s *Service) DNS(ctx context.Context) (api.DNS, error) {
	r := s.running.Load()
	return r.DNS.Status(ctx)
}

// publicEndpoint returns the cluster's public name with its port; "" if it has none.
func (s *Service) publicEndpoint() string {
	return devicefile.PublicEndpointOf(s.store.DNS(nil))
}

// wg-quick rejects a whole file if one endpoint does not resolve. So each gateway looks up the host names that it would
// write into configuration files, and omits those that do not exist.

const (
	lookupPeriod  = time.Minute
	lookupTimeout = 2 * time.Second
)

// hostNames caches this gateway's lookup results for the host names in endpoints.
type hostNames struct {
	changed chan struct{} // capacity 1; signals that the names may have changed
	unknown sync.Map      // set of the names that do not exist
}

func changesHostNames(r cluster.Ref) bool {
	return r.Kind == "gateway" || r.ID == model.SettingDNSPublicName
}

// isUnknown reports whether an endpoint has a host name that does not exist.
func (h *hostNames) isUnknown(endpoint string) bool {
	_, unknown := h.unknown.Load(hostNameOf(endpoint))
	return unknown
}

// hostNameOf returns an endpoint's host name, or "" if the endpoint is invalid or has an IP address.
func hostNameOf(endpoint string) string {
	if ip, ok := devicefile.ParseEndpoint(endpoint); !ok || ip.IsValid() {
		return ""
	}
	name, _, _ := net.SplitHostPort(endpoint)
	return name
}

// lookUp resolves a name. The first result is true if the name definitely does not exist. Any other lookup error is
// inconclusive.
func (s *Service) lookUp(ctx context.Context, name string) (unknown bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	_, err = s.cfg.Resolve(ctx, "ip", name)
	failure, ok := errors.AsType[*net.DNSError](err)
	return ok && failure.IsNotFound, err
}

// checkResolves returns a *fault.Error for an endpoint whose host name does not exist.
func (s *Service) checkResolves(ctx context.Context, endpoint string) error {
	name := hostNameOf(endpoint)
	if name == "" {
		return nil
	}
	if unknown, _ := s.lookUp(ctx, name); unknown {
		return fault.Errorf(fault.Invalid, "check the spelling, or create the DNS record first",
			"host name %s does not resolve", name)
	}
	s.hostNames.unknown.Delete(name)
	return nil
}

// lookupLoop looks up the names of the gateways and of the cluster when they change, and again every lookupPeriod.
func (s *Service) lookupLoop(ctx context.Context) error {
	for {
		gateways := cluster.WithoutLeft(s.store.Gateways())
		public := s.publicEndpoint()
		names := []string{hostNameOf(public)}
		for _, g := range gateways {
			names = append(names, hostNameOf(g.Public))
		}
		slices.Sort(names)
		var again <-chan time.Time
		var lookups sync.WaitGroup
		for _, name := range slices.Compact(names) {
			if name != "" {
				again = time.After(lookupPeriod)
				lookups.Go(func() { s.watchName(ctx, name) })
			}
		}
		lookups.Wait()
		if !loop.Wait(ctx, s.hostNames.changed, again) {
			return nil
		}
	}
}

// watchName records whether a name exists. An inconclusive lookup keeps the previous result.
func (s *Service) watchName(ctx context.Context, name string) {
	if unknown, err := s.lookUp(ctx, name); err == nil {
		s.hostNames.unknown.Delete(name)
	} else if unknown {
		if _, was := s.hostNames.unknown.Swap(name, true); !was {
			s.log.Warn("a public host name does not resolve, and is left out of new device files", "name", name)
		}
	}
}

// checkHostNames warns of the names that do not exist.
func (s *Service) checkHostNames() (all []api.Check) {
	warn := func(endpoint, of, hint string) {
		all = append(all, problem.NameUnresolved.If(s.hostNames.isUnknown(endpoint), hint,
			"%s, the public name of %s, does not resolve; new device files leave it out", hostNameOf(endpoint), of)...)
	}
	for _, g := range cluster.WithoutLeft(s.store.Gateways()) {
		warn(g.Public, g.Name,
			fmt.Sprintf("create the DNS record, or correct the name with `gatemesh gateway set %s --public HOST:PORT`", g.Name))
	}
	public := s.publicEndpoint()
	warn(public, "the cluster", "add the records that `gatemesh dns show` prints to your zone")
	return all
}

// newEndpoint chooses the endpoint for a file that has none, and also returns the gateway that owns the address. It
// tries the cluster's public name, then this gateway's endpoint, then the endpoint of another live gateway. It returns
// a *fault.Error if all of them are unusable, because their names do not resolve. A gateway that dials out
// prefers the nearest public gateway to a private address that nobody has chosen.
func (s *Service) newEndpoint(
	r *Running, gateways devicefile.Gateways, unusable func(endpoint string) bool,
) (string, gateway.ID, error) {
	public := s.publicEndpoint()
	if public != "" && !unusable(public) {
		return public, gateway.ID{}, nil
	}
	own, node := s.defaultEndpoint(r)
	if own == s.privateEndpoint() && s.sessions.DialsOut(s.self) {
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
		return cmp.Compare(s.peers.Of(a.Node).Distance, s.peers.Of(b.Node).Distance)
	}), true
}

// fileNotes returns [api.FileContents.Notes] for a device with the file f and the networks own. name is the device's
// name, or "NAME" for several devices.
func (s *Service) fileNotes(
	settings devicefile.Settings, f model.DeviceFile, own []model.BranchNetwork, name string,
) []api.Check {
	notes := settings.DNSNotes(f, own)
	entry := settings.Gateways.EntryOf(f)
	if g := settings.Gateways.ByEndpoint(f.Endpoint); !g.Node.IsZero() {
		entry.Balancer = s.sessions.BalancerOf(g.Node)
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
	r.Pool, r.Networks = pool.All(), slices.DeleteFunc(r.Networks, model.IsDefaultRoute)
	r.Ranges = model.NewRanges(r.Pool, r.Networks, branches, reserved)
	r.Networks = append(r.Networks, summary...)
	r.AddBranches(branches)
	return r, nil
}
