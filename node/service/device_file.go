package service

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"hash/fnv"
	"net/netip"
	"slices"
	"strconv"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/api/wgquick"
	"gatemesh/node/session"
)

// deviceKeepalive is the PersistentKeepalive in a device's file, in seconds. It keeps a NAT open.
const deviceKeepalive = 25

// RenewDeviceFile implements [api.RenewDeviceFile].
func (s *Service) RenewDeviceFile(ctx context.Context, ref string, o api.FileOptions) (api.Enrolment, error) {
	d, err := s.store.FindDevice(ref)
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
	return s.enrolment(d)
}

// newPresharedKey returns a random key, or the zero key if the caller wants no preshared key.
func newPresharedKey(none bool) *cluster.Key {
	k := new(cluster.Key)
	if !none {
		_, _ = rand.Read(k[:]) // never fails
	}
	return k
}

// planFile returns the next configuration file of a device whose key changes from old to key. own lists the networks behind the
// device.
func (s *Service) planFile(old, key cluster.Key, o api.FileOptions, own []cluster.BranchNetwork) (cluster.DeviceFile, error) {
	f, gateways, err := s.planCommonFile(old, o, own)
	f.Backups = gateways.backups(key, f)
	return f, err
}

// planCommonFile is planFile without the choice of backup gateways, which differs per device.
func (s *Service) planCommonFile(old cluster.Key, o api.FileOptions, own []cluster.BranchNetwork) (cluster.DeviceFile, fileGateways, error) {
	r, err := s.started()
	if err != nil {
		return cluster.DeviceFile{}, nil, err
	}
	current, err := s.currentKey()
	if err != nil {
		return cluster.DeviceFile{}, nil, err
	}
	f, err := withOptions(s.store.DeviceFile(old), o)
	if err != nil {
		return f, nil, err
	}
	settings, err := s.fileSettings()
	if err != nil {
		return f, nil, err
	}
	gateways := settings.gateways
	f.ClusterKey, f.Imported, f.Renewed, f.Settings = current, false, false, settings.mark(f, own)
	if f.Endpoint, f.Gateway = gateways.endpoint(f); f.Endpoint == "" {
		if f.Endpoint, f.Gateway, err = s.newEndpoint(r, gateways); err != nil {
			return f, nil, err
		}
	}
	var coming []netip.Prefix
	if s.store.Branch(old).Key != old { // the device is being added
		coming = cluster.BranchPrefixesOf(own)
	}
	routes, err := s.clusterRoutes(gateways, coming...)
	f.Routes = routes.mark(f, own)
	return f, gateways, err
}

// withOptions returns f with the options that are set, or an *api.Error if no device could use the result.
func withOptions(f cluster.DeviceFile, o api.FileOptions) (cluster.DeviceFile, error) {
	f.MTU, f.IPv4Only, f.NoBackups = *cmp.Or(o.MTU, &f.MTU), *cmp.Or(o.IPv4Only, &f.IPv4Only), *cmp.Or(o.NoBackups, &f.NoBackups)
	if o.AllowedIPs != nil || o.AllowCluster {
		f.AllowedIPs, f.AllowCluster = o.AllowedIPs, o.AllowCluster
	}
	f.DNS = *cmp.Or(o.DNS, &f.DNS)
	if _, err := cluster.ParseDNS(f.DNS); err != nil {
		return f, api.Errorf(api.Invalid, "write it like 10.0.0.53,example.org", "--dns: %v", err)
	}
	if o.Endpoint != nil {
		f.Endpoint, f.Gateway = *o.Endpoint, cluster.GatewayID{}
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
		return api.Enrolment{}, api.Errorf(api.Unavailable, "see `gatemesh gateway list`, then `gatemesh device rekey` with --endpoint",
			"device %s has no valid endpoint", d.Name)
	}
	e, err := s.commonEnrolment(f, d.Networks)
	if err != nil {
		return e, err
	}
	e.PresharedKey = pskText(d.PresharedKey)
	gateways, err := s.store.Gateways()
	e.Device, e.Backups = s.device(d, nil, session.Stats{}), backupsOf(f, gateways)
	e.Text = wgquick.Template(e)
	return e, err
}

// commonEnrolment is [fileSettings.enrolment] with the current settings.
func (s *Service) commonEnrolment(f cluster.DeviceFile, own []cluster.BranchNetwork) (api.Enrolment, error) {
	settings, err := s.fileSettings()
	if err != nil {
		return api.Enrolment{}, err
	}
	return settings.enrolment(f, own), nil
}

// fileSettings holds the inputs common to all configuration files.
type fileSettings struct {
	gateways fileGateways
	routes   clusterRoutes
	dns      string       // device-dns
	mtu      int          // device-mtu; 0: not set
	names    cluster.DNS  // the cluster's own name servers
	inner    []netip.Addr // the gateways' addresses inside the tunnel
}

func (s *Service) fileSettings() (fileSettings, error) {
	gateways, err1 := s.fileGateways()
	routes, err2 := s.clusterRoutes(gateways)
	dns, err3 := s.store.AdminSetting(cluster.SettingDeviceDNS)
	mtuText, err4 := s.store.AdminSetting(cluster.SettingDeviceMTU)
	names, err5 := s.store.DNS(nil)
	pool, err6 := s.store.PoolInUse()
	if err := cmp.Or(err1, err2, err3, err4, err5, err6); err != nil {
		return fileSettings{}, err
	}
	mtu, _ := strconv.Atoi(mtuText) // 0 if empty
	return fileSettings{gateways, routes, dns, mtu, names, pool.InnerAddresses()}, nil
}

// enrolment returns the file contents shared by all devices with the same options and networks. Cluster settings fill in unset
// options.
func (s fileSettings) enrolment(f cluster.DeviceFile, own []cluster.BranchNetwork) api.Enrolment {
	if len(own) > 0 {
		f.DNS = cmp.Or(f.DNS, "none") // a router keeps its resolver; wg-quick fails on DNS= without resolvconf
	}
	f.DNS = cmp.Or(f.DNS, s.dns)
	dns, _ := cluster.ParseDNS(f.DNS) // replicated values are not validated; omit invalid ones
	e := api.Enrolment{
		PublicKey: cluster.KeyString(f.ClusterKey), Endpoint: f.Endpoint,
		AllowedIPs: s.routes.allowedIPs(f, own), FollowsNetworks: f.Routes != 0,
		Keepalive: deviceKeepalive, DNS: dns, MTU: cmp.Or(f.MTU, s.mtu), IPv4Only: f.IPv4Only,
	}
	if f.DNS == "" && s.names.Inside {
		return withResolver(e, s.inner, s.names.Domain)
	}
	return e
}

// mark returns the hash of the current settings for [cluster.DeviceFile.Settings].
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
// not generate.
func (s fileSettings) outdated(f cluster.DeviceFile, own []cluster.BranchNetwork) bool {
	return f.Client == nil && !f.Imported && f.Endpoint != "" && f.Settings != s.mark(f, own)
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

// fileProblems returns the problems of a device's last configuration file. problem is the result of fileGateways.problem.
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
	add(s.sessions.UsesOlderFile(d.Key, d.File, v.stats), api.FileNotInUse)
	return all
}

// addFile copies the details of the device's last configuration file into d.
func addFile(d *api.Device, f *cluster.DeviceFile, v *deviceView) {
	if c := f.Client; c != nil {
		d.Client = &api.DeviceClient{Version: c.Version, OS: c.OS, Hostname: c.Hostname}
	}
	if f.Endpoint != "" {
		d.File = &api.DeviceFile{Endpoint: f.Endpoint, Backups: []string{}, NoBackups: f.NoBackups}
		for _, b := range f.Backups {
			d.File.Backups = append(d.File.Backups, gatewayName(b.Node, v.names))
		}
	}
}

// fileGateways is like clientGateways but marks names that do not resolve, which must not appear in a stock client's file.
func (s *Service) fileGateways() (fileGateways, error) {
	all, err := s.clientGateways()
	for i, g := range all {
		if s.hostNames.isUnknown(g.Public) {
			all[i].unresolved, all[i].distinct = true, false
		}
	}
	return all, err
}

// clientGateways returns the current cluster members for gatemesh clients, excluding suspended gateways.
func (s *Service) clientGateways() (fileGateways, error) {
	known, err := s.store.Gateways()
	if err != nil {
		return nil, err
	}
	var members []cluster.Gateway
	for _, g := range known {
		if _, admitted, err := s.store.Admitted(g.Node); err != nil {
			return nil, err
		} else if admitted {
			members = append(members, g)
		}
	}
	return newFileGateways(members, func(n cluster.GatewayID) bool { return n == s.self || s.sessions.Peer(n).Alive }), nil
}
