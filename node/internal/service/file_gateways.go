package service

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/node/api"
	"gatemesh/node/internal/clientkind"
	"gatemesh/node/internal/membership"
	"gatemesh/node/internal/problem"
)

// fileGateways lists the cluster members. Its methods choose the gateways for a device's configuration file.
type fileGateways []fileGateway

type fileGateway struct {
	cluster.Gateway
	alive    bool
	ip       netip.Addr // IP address in Gateway.Public; zero if Public has a host name
	distinct bool       // has a gateway key and a valid endpoint that no other live gateway shares

	unresolved bool // its endpoint is a host name that does not exist
}

func newFileGateways(members []cluster.Gateway, alive func(gateway.ID) bool) (all fileGateways) {
	for _, g := range members {
		ip, valid := parseEndpoint(g.Public)
		shared := slices.ContainsFunc(members, func(o cluster.Gateway) bool {
			return o.Node != g.Node && o.Public == g.Public && alive(o.Node)
		})
		all = append(all, fileGateway{Gateway: g, alive: alive(g.Node), ip: ip, distinct: valid && !shared && g.HasGatewayKey()})
	}
	return all
}

// parseEndpoint reports whether s is a HOST:PORT that a device can send to; ip is zero for a host name.
func parseEndpoint(s string) (ip netip.Addr, ok bool) {
	host, port, err := membership.SplitPort(s)
	if err != nil || port == 0 || host == "" || !strings.HasPrefix(s, net.JoinHostPort(host, "")) {
		return ip, false
	}
	if ip, err = netip.ParseAddr(host); err == nil {
		return ip, ip.Zone() == "" && !ip.IsUnspecified() && !ip.IsMulticast()
	}
	return ip, len(host) <= 253 && !strings.ContainsFunc(host, membership.InvalidInName)
}

// byNode returns the member with ID n, or the zero value.
func (all fileGateways) byNode(n gateway.ID) fileGateway {
	if i := slices.IndexFunc(all, func(g fileGateway) bool { return g.Node == n }); i >= 0 {
		return all[i]
	}
	return fileGateway{}
}

// byEndpoint returns the member with that endpoint, preferring a live one, or the zero value.
func (all fileGateways) byEndpoint(endpoint string) (found fileGateway) {
	for _, g := range all {
		if g.Public == endpoint && !found.alive {
			found = g
		}
	}
	return found
}

// omitsEndpoint reports whether a file has no endpoint for the cluster. The device then reaches only its backup gateways, and not a
// gateway that has taken the address of a backup gateway, because that gateway has another key.
func omitsEndpoint(f cluster.DeviceFile) bool {
	return clientkind.Of(f.Kind).OmitsEndpoint(len(f.Backups) > 0)
}

// namesMember reports whether a file refers to any member of the cluster. Dead members count too, because this gateway may be cut
// off and then sees live members as dead.
func (all fileGateways) namesMember(f cluster.DeviceFile) bool {
	atEndpoint := !all.byNode(f.Gateway).Node.IsZero() || !all.byEndpoint(f.Endpoint).Node.IsZero()
	return (atEndpoint && !omitsEndpoint(f)) ||
		slices.ContainsFunc(f.Backups, func(b cluster.BackupGateway) bool { return !all.byNode(b.Node).Node.IsZero() })
}

// endpoint returns the main endpoint for the file that replaces f, and the gateway to which that endpoint belongs. If f's endpoint
// belongs to a live gateway, the result is that gateway's current address. If it belongs to no gateway, it is returned unchanged. A
// result of "" means that f's endpoint is no longer usable, and the caller must choose a new one.
func (all fileGateways) endpoint(f cluster.DeviceFile) (string, gateway.ID) {
	switch g := all.byNode(f.Gateway); {
	case f.Gateway.IsZero():
		if at := all.byEndpoint(f.Endpoint); !at.unresolved { // an unresolved name stays as given, and is not tied to a gateway
			f.Gateway = at.Node
		}
	case g.alive && !g.unresolved:
		f.Endpoint = g.Public
	default:
		f.Endpoint = ""
	}
	if _, ok := parseEndpoint(f.Endpoint); !ok {
		return "", gateway.ID{}
	}
	return f.Endpoint, f.Gateway
}

// reachable reports whether a device with file f can send to ip. A zero ip stands for a host name.
func reachable(ip netip.Addr, f cluster.DeviceFile) bool {
	if ip.IsLoopback() && f.Endpoint != "" {
		if first, _ := parseEndpoint(f.Endpoint); !first.IsLoopback() {
			return false
		}
	}
	return !ip.Is6() || !f.IPv4Only
}

// usesBackups reports whether a device with file f can use backup gateways. A client that pins its endpoint can use them only if the
// file omits the endpoint. That is safe only if backup peers can stand for the endpoint, so not for a virtual address, a load balancer
// or a port forward.
func (all fileGateways) usesBackups(f cluster.DeviceFile) bool {
	kind, g := clientkind.Of(f.Kind), all.byNode(f.Gateway)
	return !f.NoBackups && !kind.OnePeer && (!kind.Pins() || f.AtPublicName || (g.distinct && !g.Ephemeral))
}

// candidates returns the possible backup gateways for file f. Their addresses have the same IP version as f's endpoint, because
// wireguard-go corrupts IPv6 addresses when it also sends over IPv4.
func (all fileGateways) candidates(f cluster.DeviceFile) (some []placement.Candidate) {
	if !all.usesBackups(f) {
		return nil
	}
	first, _ := parseEndpoint(f.Endpoint)
	ipv4 := first.Is4() || (!first.IsValid() && slices.ContainsFunc(all, func(g fileGateway) bool {
		return g.distinct && g.ip.Is4() && !g.ip.IsLoopback()
	}))
	for _, g := range all {
		mixed := (g.ip.Is6() && ipv4) || (g.ip.Is4() && first.Is6())
		if g.distinct && reachable(g.ip, f) && !mixed && !g.Ephemeral {
			some = append(some, placement.Candidate{Node: g.Node, Capacity: g.Capacity, Standby: g.Standby})
		}
	}
	return some
}

// backups chooses a file's backup gateways. If there is only one gateway, the file has none.
//
// The first choice is the gateway of the main endpoint. After the device has moved away, its main peer no longer sends to that
// gateway, so only a backup peer keeps the NAT mapping open. The next choices are the device's successors, preferably live ones and
// from more than one site.
func (all fileGateways) backups(device cluster.Key, f cluster.DeviceFile) (chosen []cluster.BackupGateway) {
	ranked := placement.Successors(device, gateway.ID{}, all.candidates(f))
	if len(all) == 1 || slices.Equal(ranked, []gateway.ID{f.Gateway}) || (len(ranked) == 1 && clientkind.Of(f.Kind).Pins()) {
		return nil
	}
	placement.Prefer(ranked, func(n gateway.ID) bool { return all.byNode(n).alive })
	placement.Prefer(ranked, func(n gateway.ID) bool { return n == f.Gateway })
	site := func(n gateway.ID) string { return all.byNode(n).Site }
	for _, n := range placement.Backups(ranked, cluster.MaxBackups, site, func(n gateway.ID) bool { return all.byNode(n).alive }) {
		chosen = append(chosen, cluster.BackupGateway{Node: n, Endpoint: all.byNode(n).Public})
	}
	return chosen
}

// namesOneSite reports whether all backup gateways of a file are at one site although a live gateway at another site is
// available.
func (all fileGateways) namesOneSite(f cluster.DeviceFile) bool {
	if len(f.Backups) == 0 {
		return false
	}
	site := all.byNode(f.Backups[0].Node).Site
	if site == "" || slices.ContainsFunc(f.Backups, func(b cluster.BackupGateway) bool { return all.byNode(b.Node).Site != site }) {
		return false
	}
	return slices.ContainsFunc(all.candidates(f), func(c placement.Candidate) bool {
		g := all.byNode(c.Node)
		return g.alive && g.Site != site
	})
}

// problem returns the most serious reason to replace a file (one of [api.FileProblems]), or "".
func (all fileGateways) problem(f cluster.DeviceFile) string {
	if f.Client != nil { // a gatemesh client updates its configuration itself
		return ""
	}
	named := f.Backups
	if !f.Gateway.IsZero() && all.byEndpoint(f.Endpoint).Node.IsZero() { // any member at that endpoint is acceptable
		named = append(slices.Clip(named), cluster.BackupGateway{Node: f.Gateway, Endpoint: f.Endpoint})
	}
	moved, living := false, 0
	for _, b := range named {
		switch g := all.byNode(b.Node); {
		case g.Node.IsZero():
			return api.FileNamesFormer
		case g.Public != b.Endpoint:
			moved = true
		case g.alive && g.HasGatewayKey():
			living++
		}
	}
	dead := func(c placement.Candidate) bool { return !all.byNode(c.Node).alive }
	switch {
	case moved:
		return api.FileOldEndpoint
	case living < 2 && len(slices.DeleteFunc(all.candidates(f), dead)) >= 2, all.namesOneSite(f):
		return api.FileLacksBackups
	}
	return ""
}

// strands reports whether a file names only gateways that are not running. It returns false for an endpoint that belongs to no
// single gateway, such as a virtual address.
//
// For a gatemesh client, the gateways that it has learned take the place of the file. Any member counts then, because the client
// keeps trying a gateway that is down.
func (all fileGateways) strands(f cluster.DeviceFile) bool {
	if c := f.Client; c != nil {
		known := func(g fileGateway) bool { return slices.Contains(c.Endpoints, cluster.HashEndpoint(g.Public)) }
		return len(c.Endpoints) > 0 && !slices.ContainsFunc(all, known) && all.byEndpoint(f.Endpoint).Node.IsZero()
	}
	lives := func(b cluster.BackupGateway) bool { return all.byNode(b.Node).alive }
	endpointIsDead := !f.Gateway.IsZero() && !all.byNode(f.Gateway).alive && !all.byEndpoint(f.Endpoint).alive
	return (endpointIsDead || omitsEndpoint(f)) && !slices.ContainsFunc(f.Backups, lives)
}

// isStranded reports whether a device is allowed to connect, but its file names no running gateway. The device may still be connected,
// at a gateway to which it has roamed.
func (s *Service) isStranded(d *cluster.DeviceRecord, gateways fileGateways) bool {
	return d.Enabled && gateways.strands(*d.File) && !s.cfg.Expiry.Expired(d.Device)
}

// faultyDevices caches the devices whose files have some fault. Finding them reads every device.
type faultyDevices struct {
	cached[[]cluster.Key]
	some atomic.Bool // the last result was not empty, so device changes may shorten it
}

// of returns the result of find, which must not be modified. It calls find again only if state has changed, or if devices has changed
// while the result is not empty.
func (c *faultyDevices) of(state any, devices uint64, find func() []cluster.Key) []cluster.Key {
	if !c.some.Load() {
		devices = 0
	}
	keys, _ := c.get(context.Background(), [2]any{state, devices}, time.Hour, func() ([]cluster.Key, error) { return find(), nil })
	c.some.Store(len(keys) > 0)
	return keys
}

// checkStranded reports devices that were cut off by the removal of a gateway. A gateway that is merely down is another problem.
func (s *Service) checkStranded() []api.Check {
	n := 0
	for _, k := range s.stranded.of(s.gatewayVersion(s.sessions.Gateways()), s.changes.read().devices, s.findStranded) {
		if _, connected := s.cfg.SessionStats.ConnectedAt(k); !connected {
			n++
		}
	}
	return problem.DevicesStranded.If(n > 0, strandedHint,
		"%s cannot connect any more: %s a former gateway but no running one", api.CountDevices(n), api.ByNumber(n, "it knows", "they know"))
}

const strandedHint = "`gatemesh device list --state stranded` lists them; give each a new file with `gatemesh device file NAME`, " +
	"or run `gatemesh connect --prefer HOST:PORT` there, with the address of a gateway"

// findStranded returns the devices that know only former gateways, whether they are connected or not.
func (s *Service) findStranded() (keys []cluster.Key) {
	gateways := s.fileGateways()
	ever := s.store.AdmittedGateways()
	evictions := s.store.Evictions()
	if len(ever)+len(evictions) <= len(gateways) { // there is no former gateway
		return nil
	}
	for _, d := range s.store.Devices() {
		if f := d.File; s.isStranded(d, gateways) && (f.Client != nil || (gateways.problem(*f) == api.FileNamesFormer && !gateways.namesMember(*f))) {
			keys = append(keys, d.Key)
		}
	}
	return keys
}

// hasOldPort reports whether the endpoint of a file is an address of the cluster, but with a port that the cluster has given up.
// port is the cluster's gateway-port.
func (all fileGateways) hasOldPort(f cluster.DeviceFile, names cluster.DNS, port uint16) bool {
	host, inFile, err := membership.SplitPort(f.Endpoint)
	if err != nil || f.OtherPort || !all.byEndpoint(f.Endpoint).Node.IsZero() {
		return false
	}
	if names.PublicName != "" && host == names.PublicName {
		return inFile != names.PublicPort
	}
	ip, _ := netip.ParseAddr(host)
	return inFile != port && slices.ContainsFunc(all, func(g fileGateway) bool {
		publicHost, publicPort, _ := membership.SplitPort(g.Public)
		return publicPort == port && ((g.Node == f.Gateway && publicHost == host) || slices.Contains(g.Virtual, ip))
	})
}

// usesFile reports whether a device may connect, and has a configuration file instead of our own client.
func (s *Service) usesFile(d *cluster.DeviceRecord) bool {
	return d.Enabled && d.File.Client == nil && !s.cfg.Expiry.Expired(d.Device)
}

// checkFilePorts reports the devices that a change of the setting gateway-port locks out, now or when this gateway restarts.
func (s *Service) checkFilePorts() []api.Check {
	port := s.store.GatewayPort()
	version, running := s.changes.read(), s.running.Load().Engine.Port()
	pending := s.cfg.Listen == "" && running != port
	state := version
	if !pending { // new files have the right port
		state.devices = 0
	}
	n := len(s.oldPorts.of(state, version.devices, func() []cluster.Key {
		gateways := s.fileGateways()
		names := s.store.DNS(nil)
		return s.store.DevicesWhere(func(d *cluster.DeviceRecord) bool {
			_, inFile, _ := membership.SplitPort(d.File.Endpoint)
			willBeOld := pending && (inFile == running || (d.File.Imported && inFile != port))
			return (willBeOld || gateways.hasOldPort(*d.File, names, port)) && s.usesFile(d)
		})
	}))
	effect := "cannot connect"
	if pending {
		effect = "will be locked out when the gateways restart"
	}
	return problem.FilesOldPort.If(n > 0, oldPortHint, "%s %s: gateway-port is %d, and %s another port",
		api.CountDevices(n), effect, port, api.ByNumber(n, "its file has", "their files have"))
}

const oldPortHint = "set gateway-port back with `gatemesh cluster set gateway-port PORT`; or restart the gateways, and then give each device " +
	"a new file with `gatemesh device file NAME`"

// portWarnings returns a warning if changed settings move the port to which the files of devices send.
func (s *Service) portWarnings(changed map[string][]byte) []string {
	if _, ok := changed[cluster.SettingGatewayPort]; !ok {
		return nil
	}
	n := len(s.store.DevicesWhere(s.usesFile))
	if n == 0 {
		return nil
	}
	return []string{fmt.Sprintf("gateways without --listen change their port when they restart; that locks out the devices whose files have "+
		"the old port (up to %d) until they get new files; `gatemesh doctor` counts them", n)}
}

func (s *Service) virtualAddresses() []api.VirtualAddress {
	names := s.store.GatewayNames()
	out := []api.VirtualAddress{}
	for _, v := range s.cfg.Virtual.All() {
		a := api.VirtualAddress{Address: v.Addr.String(), Next: []string{}}
		if !v.Holder.IsZero() {
			a.Holder = gatewayName(v.Holder, names)
		}
		for _, n := range v.Next {
			a.Next = append(a.Next, gatewayName(n, names))
		}
		out = append(out, a)
	}
	return out
}

// heldBy returns the virtual addresses that a gateway holds.
func (s *Service) heldBy(n gateway.ID) []string {
	held := []string{}
	for _, v := range s.cfg.Virtual.All() {
		if v.Holder == n {
			held = append(held, v.Addr.String())
		}
	}
	return held
}

// defaultEndpoint returns the default endpoint for configuration files, and the gateway that owns the address. If the public
// address is the host's own and a virtual address is in the same prefix, the virtual address is used instead. An address that an
// administrator configured is not replaced.
func (s *Service) defaultEndpoint(r *Running) (string, gateway.ID) {
	public := s.membership.Self().Public
	own := netip.AddrPortFrom(r.Mesh.Addrs().Default, r.Engine.Port())
	for _, p := range s.cfg.Virtual.Own() {
		if public == own.String() && p.Contains(own.Addr()) {
			return netip.AddrPortFrom(p.Addr(), own.Port()).String(), gateway.ID{}
		}
	}
	return public, s.self
}
