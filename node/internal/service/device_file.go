package service

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"hash/fnv"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/node/api"
	"gatemesh/node/api/wgquick"
	"gatemesh/node/internal/clientkind"
	"gatemesh/node/internal/membership"
	"gatemesh/node/internal/monitor/devices"
	"gatemesh/node/internal/problem"
)

// deviceKeepalive is the PersistentKeepalive in a device's file, in seconds. It keeps a NAT open.
const deviceKeepalive = 25

// RenewDeviceFile implements [api.RenewDeviceFile].
func (s *Service) RenewDeviceFile(ctx context.Context, ref string, o api.FileOptions) (api.Enrolment, error) {
	d, err := s.store.FindDevice(ref)
	if err == nil { // an unchanged file is not written, but still reveals the preshared key
		err = s.checkAhead(ctx, "change", d)
	}
	if err != nil {
		return api.Enrolment{}, deviceError(ref, err)
	}
	old := s.store.DeviceFile(d.Key)
	f, err := s.planFile(d.Key, d.Key, o, d.Networks)
	if err == nil {
		f.Renewed = old.Renewed || !slices.Equal(old.Backups, f.Backups)
		err = done(s.store.SetDeviceFile(once(ctx), d.Key, f))
	}
	if err != nil {
		return api.Enrolment{}, deviceError(ref, err)
	}
	if d.PresharedKey != (cluster.Key{}) {
		s.audit(ctx, "show", "preshared key of device "+d.Name)
	}
	return s.renewedEnrolment(d)
}

// newPresharedKey returns a random key, or the zero key if the caller wants no preshared key.
func newPresharedKey(none bool) *cluster.Key {
	k := new(cluster.Key)
	if !none {
		_, _ = rand.Read(k[:]) // never fails
	}
	return k
}

// planFile returns the next configuration file of a device. The parameter old is the device's previous public key, and the
// parameter key is its new public key; they may be equal. The parameter own lists the networks behind the device.
func (s *Service) planFile(old, key cluster.Key, o api.FileOptions, own []cluster.BranchNetwork) (cluster.DeviceFile, error) {
	f, gateways, err := s.planCommonFile(old, o, own)
	f.Backups = gateways.backups(key, f)
	return f, err
}

// planClientFile is planFile for a new device with the gatemesh client. That client tolerates a host name that does not resolve, and
// may well resolve a name that the gateways cannot.
func (s *Service) planClientFile(key cluster.Key) (cluster.DeviceFile, error) {
	settings, err := s.fileSettings()
	if err != nil {
		return cluster.DeviceFile{}, err
	}
	settings.gateways = s.clientGateways()
	f, err := s.planFileWith(settings, func(string) bool { return false }, key, api.FileOptions{}, nil)
	f.Backups = settings.gateways.backups(key, f)
	return f, err
}

// planCommonFile is planFile without the choice of backup gateways, which differs per device.
func (s *Service) planCommonFile(old cluster.Key, o api.FileOptions, own []cluster.BranchNetwork) (cluster.DeviceFile, fileGateways, error) {
	settings, err := s.fileSettings()
	if err != nil {
		return cluster.DeviceFile{}, nil, err
	}
	f, err := s.planFileWith(settings, s.hostNames.isUnknown, old, o, own)
	return f, settings.gateways, err
}

// planFileWith is planCommonFile with the given settings. It chooses no endpoint for which the function unusable returns true.
func (s *Service) planFileWith(
	settings fileSettings, unusable func(endpoint string) bool, old cluster.Key, o api.FileOptions, own []cluster.BranchNetwork,
) (cluster.DeviceFile, error) {
	r := s.running.Load()
	current, err := s.currentKey()
	if err != nil {
		return cluster.DeviceFile{}, err
	}
	f, err := withOptions(s.store.DeviceFile(old), o)
	if err != nil {
		return f, err
	}
	gateways := settings.gateways
	f.ClusterKey, f.Imported, f.Renewed, f.Settings = current, false, false, settings.mark(f, own)
	wanted := f.Endpoint
	if f.Endpoint, f.Gateway = gateways.endpoint(f); f.Endpoint == "" {
		if f.Endpoint, f.Gateway, err = s.newEndpoint(r, gateways, unusable); err != nil {
			return f, err
		}
	}
	if o.Endpoint != nil {
		_, port, _ := membership.SplitPort(wanted) // withOptions has checked it
		f.OtherPort = port != r.Engine.Port()
	}
	f.OtherPort, f.AtPublicName = f.OtherPort && f.Endpoint == wanted, f.Endpoint == publicEndpointOf(settings.names)
	var coming []netip.Prefix
	if s.store.Branch(old).Key != old { // the device is being added
		coming = cluster.BranchPrefixesOf(own)
	}
	routes, err := s.clusterRoutes(gateways, coming...)
	f.Routes, f.RouteSetting = routes.mark(f, own), routes.settingMark(f)
	f.DefaultDNS = settings.offersResolver(f, own) && r.DNS.ResolversWork()
	return f, err
}

// withOptions returns f with the options in o applied. It returns an *api.Error if no device could use the result.
func withOptions(f cluster.DeviceFile, o api.FileOptions) (cluster.DeviceFile, error) {
	f.MTU, f.IPv4Only, f.NoBackups = *cmp.Or(o.MTU, &f.MTU), *cmp.Or(o.IPv4Only, &f.IPv4Only), *cmp.Or(o.NoBackups, &f.NoBackups)
	if o.For != nil {
		if err := clientkind.Check(*o.For); err != nil {
			return f, api.Errorf(api.Invalid, "", "%v", err)
		}
		f.Kind = *o.For
	} else if o.QR && clientkind.Of(f.Kind).Format != clientkind.App {
		f.Kind = clientkind.Phone
	}
	if o.AllowedIPs != nil || o.AllowCluster {
		f.AllowedIPs, f.AllowCluster = o.AllowedIPs, o.AllowCluster
	}
	f.DNS = *cmp.Or(o.DNS, &f.DNS)
	if _, err := cluster.ParseDNS(f.DNS); err != nil {
		return f, api.Errorf(api.Invalid, "write it like 10.0.0.53,example.org", "--dns: %v", err)
	}
	if o.Endpoint != nil {
		f.Endpoint, f.Gateway = *o.Endpoint, gateway.ID{}
		if _, ok := parseEndpoint(f.Endpoint); !ok && f.Endpoint != "" {
			return f, api.Errorf(api.Invalid, "write it like vpn.example.org:51820", "--endpoint %.80q is not HOST:PORT", f.Endpoint)
		}
	}
	if err := (api.FileOptions{AllowedIPs: f.AllowedIPs, MTU: &f.MTU, IPv4Only: &f.IPv4Only}).Check(); err != nil {
		return f, api.Errorf(api.Invalid, "the options of the device's previous file apply unless you override them", "%v", err)
	}
	return f, nil
}

// enrolment returns what a device needs to connect, based on its recorded configuration file.
func (s *Service) enrolment(d cluster.Device) (api.Enrolment, error) {
	f := s.store.DeviceFile(d.Key)
	if f.Endpoint == "" {
		return api.Enrolment{}, api.Errorf(api.Unavailable, "find a gateway's public address with `gatemesh gateway list`, then pass it to `gatemesh device rekey` with --endpoint",
			"device %s has no valid endpoint", d.Name)
	}
	settings, err := s.fileSettings()
	if err != nil {
		return api.Enrolment{}, err
	}
	e := settings.enrolment(f, d.Networks)
	e.Notes = s.fileNotes(settings, f, d.Networks, d.Name)
	if d.Blocked {
		e.Notes = append(e.Notes, api.Check{
			Name: api.NoteBlocked, Result: api.Warn,
			Text: "the device is disabled, because an earlier device with its key was removed while it was restricted",
			Hint: "an administrator can run `gatemesh device enable " + d.Name + "`",
		})
	}
	e.PresharedKey = cluster.KeyText(d.PresharedKey)
	gateways := s.store.Gateways()
	e.Device, e.Backups = s.device(d, nil, devices.Stats{}), backupsOf(f, gateways)
	e.Device.Login = s.loginWithURL(d.Key)
	e.Text = wgquick.Template(e)
	return e, nil
}

// renewedEnrolment is like enrolment, but also says what the file omits, for a comparison with the old file. That names the
// addresses of all gateways, so it is not for the role user.
func (s *Service) renewedEnrolment(d cluster.Device) (api.Enrolment, error) {
	e, err := s.enrolment(d)
	if err != nil || !e.FollowsNetworks {
		return e, err
	}
	settings, err := s.fileSettings()
	if err != nil {
		return api.Enrolment{}, err
	}
	e.Omitted = settings.routes.omitted(s.store.DeviceFile(d.Key), d.Networks).Prefixes()
	return e, nil
}

// fileSettings holds the inputs common to all configuration files.
type fileSettings struct {
	gateways fileGateways
	routes   clusterRoutes
	dns      string       // the setting device-dns
	mtu      int          // the setting device-mtu; 0 if not set
	names    cluster.DNS  // the cluster's own name servers
	inner    []netip.Addr // the gateways' addresses inside the tunnel
	closed   bool         // the rules deny networks and the internet by default
}

func (s *Service) fileSettings() (fileSettings, error) {
	gateways := s.fileGateways()
	routes, err1 := s.clusterRoutes(gateways)
	dns := s.store.AdminSetting(cluster.SettingDeviceDNS)
	mtuText := s.store.AdminSetting(cluster.SettingDeviceMTU)
	names := s.store.DNS(nil)
	pool, err2 := s.store.PoolInUse()
	if err := cmp.Or(err1, err2); err != nil {
		return fileSettings{}, err
	}
	mtu, _ := strconv.Atoi(mtuText) // 0 if empty
	return fileSettings{gateways, routes, dns, mtu, names, pool.InnerAddresses(), s.store.Defaults().Networks == cluster.Deny}, nil
}

// enrolment returns the file contents shared by all devices with the same options and networks. Cluster settings fill in unset
// options.
func (s fileSettings) enrolment(f cluster.DeviceFile, own []cluster.BranchNetwork) api.Enrolment {
	if len(own) > 0 {
		f.DNS = cmp.Or(f.DNS, "none") // a branch gets no DNS line by default: wg-quick fails on one without resolvconf
	}
	f.DNS = cmp.Or(f.DNS, s.dns)
	dns, _ := cluster.ParseDNS(f.DNS) // replicated values are not validated; omit invalid ones
	e := api.Enrolment{
		For: clientkind.Of(f.Kind).Name, PublicKey: cluster.KeyString(f.ClusterKey), Endpoint: f.Endpoint,
		AllowedIPs: s.routes.allowedIPs(f, own), FollowsNetworks: f.Routes != 0,
		Keepalive: deviceKeepalive, DNS: dns, MTU: cmp.Or(f.MTU, s.mtu), IPv4Only: f.IPv4Only,
	}
	if f.DNS == "" && s.names.Inside {
		return withResolver(e, s.inner, s.names.Domain)
	}
	if f.DefaultDNS && s.offersResolver(f, own) {
		e.DNS, e.InsideDNS, e.DefaultDNS = []string{s.innerIPv4().String()}, true, true
	}
	return e
}

// lacksResolver reports whether a file routes everything through the tunnel although nobody has chosen its resolvers. The device's
// own resolver is then often out of reach, as on a mobile network.
func (s fileSettings) lacksResolver(f cluster.DeviceFile, own []cluster.BranchNetwork) bool {
	chosen := f.DNS != "" || s.dns != "" || s.names.Inside
	return !chosen && len(own) == 0 && wgquick.RoutesEverything(s.routes.allowedIPs(f, own))
}

// offersResolver reports whether the settings call for [cluster.DeviceFile.DefaultDNS]. While the rules are closed they do not,
// because the gateways may refuse the device's queries.
func (s fileSettings) offersResolver(f cluster.DeviceFile, own []cluster.BranchNetwork) bool {
	return s.names.Forward && !s.closed && s.innerIPv4().IsValid() && s.lacksResolver(f, own)
}

// innerIPv4 returns the gateways' IPv4 address for new devices; zero if there is none.
func (s fileSettings) innerIPv4() netip.Addr {
	if i := slices.IndexFunc(s.inner, netip.Addr.Is4); i >= 0 {
		return s.inner[i]
	}
	return netip.Addr{}
}

// mark returns the value for [cluster.DeviceFile.Settings]: a hash of the cluster's DNS and MTU settings, as far as file f uses
// them. It returns 0 if f uses neither.
func (s fileSettings) mark(f cluster.DeviceFile, own []cluster.BranchNetwork) uint64 {
	var used string
	if f.DNS == "" && len(own) == 0 {
		if used = s.dns; used == "" && s.names.Inside {
			used = "inside " + s.names.Domain
		}
	}
	if f.MTU == 0 && s.mtu != 0 {
		used += fmt.Sprint(" MTU ", s.mtu)
	}
	if used == "" {
		return 0
	}
	h := fnv.New64a()
	h.Write([]byte(used))
	return h.Sum64() | 1
}

// outdated reports whether a new file would have a different DNS or MTU line. It returns false for files that the cluster did
// not generate, and for a file that merely lacks the default resolver, which depends on the gateway that writes the file.
func (s fileSettings) outdated(f cluster.DeviceFile, own []cluster.BranchNetwork) bool {
	if f.Client != nil || f.Imported || f.Endpoint == "" {
		return false
	}
	return f.Settings != s.mark(f, own) || (f.DefaultDNS && !s.offersResolver(f, own))
}

func backupsOf(f cluster.DeviceFile, gateways []cluster.Gateway) (all []api.BackupGateway) {
	for _, b := range f.Backups {
		for _, g := range gateways {
			if g.Node == b.Node {
				all = append(all, api.BackupGateway{Name: g.Name, PublicKey: cluster.KeyString(g.WireGuard), Endpoint: b.Endpoint})
			}
		}
	}
	return all
}

// fileProblems returns the problems of a device's last configuration file. The problem argument is the result of
// fileGateways.problem.
func (s *Service) fileProblems(d *cluster.DeviceRecord, problem string, v *deviceView) (all []string) {
	add := func(wrong bool, problem string) {
		if wrong {
			all = append(all, problem)
		}
	}
	add(problem != "", problem)
	add(v.gateways.strands(*d.File), api.FileStranded)
	add(v.routes.outdated(*d.File, d.Networks, func(p netip.Prefix) bool { return v.peers(&d.Device, p) }), api.FileOldRoutes)
	add(v.outdated(*d.File, d.Networks), api.FileOldSettings)
	add(s.cfg.Assessor.UsesOlderFile(d.Key, d.File, v.stats), api.FileNotInUse)
	return all
}

// addFile copies the details of the device's last configuration file into d.
func addFile(d *api.Device, f *cluster.DeviceFile, v *deviceView) {
	if c := f.Client; c != nil {
		d.Client = &api.DeviceClient{Version: c.Version, OS: c.OS, Hostname: c.Hostname}
		if c.Degraded != "" && d.Gateway != "" {
			d.Client.Degraded, d.Problems = c.Degraded, append(d.Problems, api.ClientDegraded)
		}
	}
	if f.Endpoint != "" {
		d.File = &api.DeviceFile{For: clientkind.Of(f.Kind).Name, Endpoint: f.Endpoint, Backups: []string{}, NoBackups: f.NoBackups}
		if omitsEndpoint(*f) {
			d.File.Endpoint = ""
		}
		for _, b := range f.Backups {
			d.File.Backups = append(d.File.Backups, gatewayName(b.Node, v.names))
		}
	}
}

// fileGateways is like clientGateways, but marks the gateways whose host names do not resolve. Such names must not appear in the
// file of a stock WireGuard client.
func (s *Service) fileGateways() fileGateways {
	all := s.clientGateways()
	for i, g := range all {
		if s.hostNames.isUnknown(g.Public) {
			all[i].unresolved, all[i].distinct = true, false
		}
	}
	return all
}

// clientGateways returns the current cluster members for gatemesh clients, excluding suspended gateways.
func (s *Service) clientGateways() fileGateways {
	members := s.store.Members()
	return newFileGateways(members, func(n gateway.ID) bool { return n == s.self || s.peers.Of(n).Alive() })
}

// DNS implements [api.ShowDNS].
func (s *Service) DNS(ctx context.Context) (api.DNS, error) {
	r := s.running.Load()
	return r.DNS.Status(ctx)
}

// publicEndpoint returns the cluster's public name with its port; "" if it has none.
func (s *Service) publicEndpoint() string {
	return publicEndpointOf(s.store.DNS(nil))
}

func publicEndpointOf(d cluster.DNS) string {
	if d.PublicName == "" {
		return ""
	}
	return net.JoinHostPort(d.PublicName, strconv.Itoa(int(d.PublicPort)))
}

// withResolver returns e with the cluster's name servers and a search domain added. The inner argument lists the gateways'
// addresses inside the tunnel. For each IP version, withResolver picks the first of these addresses that e routes into the
// tunnel. If e routes none of them, it picks the first address and adds a route to it.
func withResolver(e api.Enrolment, inner []netip.Addr, domain string) api.Enrolment {
	var chosen []netip.Addr
	for _, a := range inner {
		routed := len(e.AllowedIPs) == 0 || slices.ContainsFunc(e.AllowedIPs, func(p netip.Prefix) bool { return p.Contains(a) })
		if routed && (a.Is4() || !e.IPv4Only) && !slices.ContainsFunc(chosen, func(b netip.Addr) bool { return b.Is4() == a.Is4() }) {
			chosen = append(chosen, a)
		}
	}
	if len(chosen) == 0 && len(inner) > 0 {
		chosen = inner[:1]
		e.AllowedIPs = append(slices.Clip(e.AllowedIPs), netip.PrefixFrom(inner[0], inner[0].BitLen()))
	}
	for _, a := range chosen {
		e.DNS = append(e.DNS, a.String())
	}
	e.DNS, e.InsideDNS = append(e.DNS, domain), true
	return e
}

// wg-quick rejects a whole file if one endpoint does not resolve. So each gateway looks up the host names that it would write
// into configuration files, and omits those that do not exist.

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
	return r.Kind == "gateway" || r.ID == cluster.SettingDNSPublicName
}

// isUnknown reports whether an endpoint has a host name that does not exist.
func (h *hostNames) isUnknown(endpoint string) bool {
	_, unknown := h.unknown.Load(hostNameOf(endpoint))
	return unknown
}

// hostNameOf returns an endpoint's host name, or "" if the endpoint is invalid or has an IP address.
func hostNameOf(endpoint string) string {
	if ip, ok := parseEndpoint(endpoint); !ok || ip.IsValid() {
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

// checkResolves returns an *api.Error for an endpoint whose host name does not exist.
func (s *Service) checkResolves(ctx context.Context, endpoint string) error {
	name := hostNameOf(endpoint)
	if name == "" {
		return nil
	}
	if unknown, _ := s.lookUp(ctx, name); unknown {
		return api.Errorf(api.Invalid, "check the spelling, or create the DNS record first", "host name %s does not resolve", name)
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
		warn(g.Public, g.Name, fmt.Sprintf("create the DNS record, or correct the name with `gatemesh gateway set %s --public HOST:PORT`", g.Name))
	}
	public := s.publicEndpoint()
	warn(public, "the cluster", "add the records that `gatemesh dns show` prints to your zone")
	return all
}

// newEndpoint chooses the endpoint for a file that has none, and also returns the gateway that owns the address. It tries the
// cluster's public name, then this gateway's endpoint, then the endpoint of another live gateway. It returns an *api.Error if
// all of them are unusable, because their names do not resolve.
func (s *Service) newEndpoint(r *Running, gateways fileGateways, unusable func(endpoint string) bool) (string, gateway.ID, error) {
	public := s.publicEndpoint()
	if public != "" && !unusable(public) {
		return public, gateway.ID{}, nil
	}
	own, node := s.defaultEndpoint(r)
	if !unusable(own) {
		return own, node, nil
	}
	for _, g := range gateways {
		if g.alive && g.distinct && !g.ip.IsLoopback() {
			return g.Public, g.Node, nil
		}
	}
	return "", gateway.ID{}, api.Errorf(api.Unavailable,
		"correct it with `gatemesh gateway set NAME --public HOST:PORT`; if only devices can resolve the name, add the name to /etc/hosts on the gateways",
		"this gateway's public name %s does not resolve, so wg-quick would refuse the file", hostNameOf(own))
}
