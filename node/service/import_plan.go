package service

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/membership"
	"gatemesh/vpn/tun"
)

// maxPeers bounds the peers of an imported server.
const maxPeers = 1 << 18

// importPlanner converts a WireGuard server to a cluster.Import. Unsupported values that a client needs to connect cause an
// error. Unsupported values that affect only future configuration files are dropped with a warning.
type importPlanner struct {
	im       cluster.Import
	warnings []string
	dryRun   bool
}

func (p *importPlanner) warnf(format string, args ...any) {
	p.warnings = append(p.warnings, fmt.Sprintf(format, args...))
}

// PlanImport plans the import of a server into a cluster with the given pool. It reads no state except this host's interfaces.
// Errors are of type *api.Error.
func PlanImport(q api.Import, pool cluster.Pool) (cluster.Import, api.ImportPlan, error) {
	server := &q.Server
	p := importPlanner{im: cluster.Import{Settings: map[string][]byte{}}, dryRun: q.DryRun}
	refuse := func(err error) (cluster.Import, api.ImportPlan, error) {
		return cluster.Import{}, api.ImportPlan{}, api.Errorf(api.Invalid, "correct the server's files", "%v", err)
	}
	if len(server.Peers) > maxPeers || len(server.Addresses) > maxPeers {
		return refuse(fmt.Errorf("the server has more than %d peers or addresses", maxPeers))
	}
	if err := p.planKey(server); err != nil {
		return refuse(err)
	}
	p.im.Pool, p.warnings = FitPool(server, pool)
	p.planSettings(server)
	for i := range server.Peers {
		d, err := p.planDevice(&server.Peers[i], server.Public)
		if err != nil {
			return refuse(fmt.Errorf("peer %.80q: %w", server.Peers[i].Name, err))
		}
		p.im.Devices = append(p.im.Devices, d)
	}
	if err := p.im.Check(); err != nil {
		return refuse(err)
	}
	for _, b := range p.im.ImportedBranches() {
		if len(b.Unusable) > 0 {
			p.warnf("%v: it is kept, but not routed (if two devices have the same prefix, `gatemesh status` will show which one)", b.Unusable[0])
		}
	}
	plan := api.ImportPlan{Pool: p.im.Pool.Prefixes[:1:1], Settings: map[string]string{}, Warnings: append([]string{}, p.warnings...)}
	if slices.Contains(p.im.Pool.Imported, p.im.Pool.ULA) {
		plan.Pool = append(plan.Pool, p.im.Pool.ULA)
	}
	plan.NoNAT = routedByServer(server, p.im.Pool.Imported, tun.LinkAround)
	if n, step := len(server.Peers), membership.DefaultCapacity; n > step {
		plan.Capacity = (n/step + 1) * step
	}
	for name, value := range p.im.Settings {
		plan.Settings[name] = string(value)
	}
	return p.im, plan, nil
}

// FitPool is [cluster.Pool.Fit] for a server.
func FitPool(server *api.WireGuardServer, pool cluster.Pool) (cluster.Pool, []string) {
	var addresses []netip.Addr
	for i := range server.Peers {
		addresses = append(addresses, server.Peers[i].Addresses...)
	}
	return pool.Fit(server.Addresses, addresses)
}

// planKey parses the server's keys. Errors never quote a key.
func (p *importPlanner) planKey(server *api.WireGuardServer) (err error) {
	if p.dryRun {
		p.im.PublicKey, _ = cluster.ParseKey(server.PublicKey) // the server's files may lack it
		return nil
	}
	if p.im.PrivateKey, err = parseSecretKey(server.PrivateKey); err != nil || p.im.PrivateKey == (cluster.Key{}) {
		return fmt.Errorf("the server's private key: %w", cluster.ErrInvalidKey)
	}
	if p.im.PublicKey = cluster.PublicKeyOf(p.im.PrivateKey); cluster.KeyString(p.im.PublicKey) != server.PublicKey {
		return fmt.Errorf("the server's public key: %w: it does not match the private key", cluster.ErrInvalidKey)
	}
	return nil
}

func (p *importPlanner) planSettings(server *api.WireGuardServer) {
	mtu, note := cluster.FitMTU(server.MTU)
	if note != "" {
		p.warnf("%s", note)
	}
	var routes []string
	for _, q := range server.Defaults.AllowedIPs {
		routes = append(routes, q.String())
	}
	for _, s := range [][2]string{
		{cluster.SettingDeviceAllowedIPs, strings.Join(routes, ",")},
		{cluster.SettingDeviceDNS, strings.Join(server.Defaults.DNS, ",")},
		{cluster.SettingDeviceMTU, strconv.Itoa(server.Defaults.MTU)},
		{cluster.SettingGatewayMTU, mtu},
		{cluster.SettingGatewayPort, strconv.Itoa(int(server.Port))},
	} {
		name, value := s[0], s[1]
		if value == "" || value == "0" {
			continue
		}
		setting, _ := cluster.FindAdminSetting(name)
		if err := setting.Check(value); err != nil {
			p.warnf("%s is not set: the server's value %.200v", name, err)
			continue
		}
		p.im.Settings[name] = []byte(value)
	}
}

// planDevice converts a peer to a device. endpoint is the endpoint in the peer's configuration file, or "" if unknown.
func (p *importPlanner) planDevice(peer *api.WireGuardPeer, endpoint string) (d cluster.DesiredDevice, err error) {
	d = cluster.DesiredDevice{
		Name: peer.Name, Exact: true, Networks: cluster.Unmapped(peer.Networks), Enabled: !peer.Disabled, Created: peer.Created,
		PresharedKey: new(cluster.Key), Details: p.planDetails(peer), File: p.planFile(peer, endpoint),
	}
	if d.Key, err = cluster.ParseKey(peer.PublicKey); err != nil {
		return d, err
	}
	if peer.PresharedKey != "" && !p.dryRun {
		if *d.PresharedKey, err = parseSecretKey(peer.PresharedKey); err != nil {
			return d, fmt.Errorf("its preshared key: %w", cluster.ErrInvalidKey)
		}
	}
	var misfits []*cluster.AddressError
	d.Addresses, misfits = p.im.Pool.Sort(d.Name, peer.Addresses)
	for _, m := range misfits {
		p.warnf("%s loses its address %s, which %s", d.Name, m.Address, m.Reason)
	}
	if slices.Contains(peer.Networks, netip.Prefix{}) {
		return d, errors.New("one of its networks is empty")
	}
	if len(d.Networks) > cluster.MaxNetworks {
		p.warnf("%s keeps only the first %d of its %d networks", d.Name, cluster.MaxNetworks, len(d.Networks))
		d.Networks = d.Networks[:cluster.MaxNetworks]
	}
	return d, nil
}

// planDetails returns a peer's details, including empty ones, so that a repeated import can clear a detail.
func (p *importPlanner) planDetails(peer *api.WireGuardPeer) map[string]string {
	want := cluster.Details{Note: peer.Note, Expires: peer.Expires, Endpoint: peer.Endpoint, Keepalive: peer.Keepalive}
	if epoch := time.Unix(0, 0); !want.Expires.IsZero() && want.Expires.Before(epoch) {
		want.Expires = epoch
	}
	texts := map[string]string{cluster.DetailNote: "", cluster.DetailExpires: "", cluster.DetailEndpoint: "", cluster.DetailKeepalive: ""}
	for name, text := range want.Texts() {
		if _, err := cluster.NormalDetails(map[string]string{name: text}); err != nil && name != cluster.DetailExpires {
			p.warnf("%s is imported without its %s: %v", peer.Name, name, err)
			continue
		}
		texts[name] = text
	}
	return texts
}

// planFile returns what is known about a peer's configuration file.
func (p *importPlanner) planFile(peer *api.WireGuardPeer, endpoint string) cluster.DeviceFile {
	f := cluster.DeviceFile{ClusterKey: p.im.PublicKey, Imported: true}
	if _, ok := parseEndpoint(endpoint); ok {
		f.Endpoint = endpoint
	}
	c := &peer.Client
	with, err := withOptions(f, api.FileOptions{AllowedIPs: c.AllowedIPs, MTU: &c.MTU, DNS: new(strings.Join(c.DNS, ","))})
	if err != nil {
		p.warnf("a new file for %s will have the cluster's DNS, MTU and routes, not its own: %v", peer.Name, err)
		return f
	}
	return with
}
