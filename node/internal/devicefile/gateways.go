package devicefile

import (
	"net"
	"net/netip"
	"slices"
	"strings"

	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/internal/hostport"
	"gatemesh/node/api"
	"gatemesh/node/internal/clientkind"
	"gatemesh/node/internal/monitor/redundancy"
)

// Gateways lists the cluster members. Its methods choose the gateways for a device's configuration file.
type Gateways []Gateway

// Gateway is a cluster member as a configuration file sees it.
type Gateway struct {
	model.Gateway
	Alive    bool
	IP       netip.Addr // IP address in Gateway.Public; zero if Public has a host name
	Distinct bool       // has a gateway key and a valid endpoint that no other live gateway shares

	Unresolved bool // its endpoint is a host name that does not exist
	Private    bool // its endpoint works only within one network

	Networks map[string]bool // the names of the networks of which it is an exit
}

// NewGateways describes the members. The function alive reports whether a member is running.
func NewGateways(members []model.Gateway, alive func(gateway.ID) bool) (all Gateways) {
	for _, g := range members {
		ip, valid := ParseEndpoint(g.Public)
		shared := slices.ContainsFunc(members, func(o model.Gateway) bool {
			return o.Node != g.Node && o.Public == g.Public && alive(o.Node)
		})
		all = append(all, Gateway{
			Gateway:  g,
			Alive:    alive(g.Node),
			IP:       ip,
			Distinct: valid && !shared && g.HasGatewayKey(),
		})
	}
	return all
}

// ParseEndpoint reports whether s is a HOST:PORT that a device can send to; ip is zero for a host name.
func ParseEndpoint(s string) (ip netip.Addr, ok bool) {
	host, port, err := hostport.Split(s)
	if err != nil || port == 0 || host == "" || !strings.HasPrefix(s, net.JoinHostPort(host, "")) {
		return ip, false
	}
	if ip, err = netip.ParseAddr(host); err == nil {
		return ip, ip.Zone() == "" && !ip.IsUnspecified() && !ip.IsMulticast()
	}
	return ip, len(host) <= 253 && !strings.ContainsFunc(host, hostport.InvalidInName)
}

// ByNode returns the member with ID n, or the zero value.
func (all Gateways) ByNode(n gateway.ID) Gateway {
	if i := slices.IndexFunc(all, func(g Gateway) bool { return g.Node == n }); i >= 0 {
		return all[i]
	}
	return Gateway{}
}

// ByEndpoint returns the member with that endpoint, preferring a live one, or the zero value.
func (all Gateways) ByEndpoint(endpoint string) (found Gateway) {
	for _, g := range all {
		if g.Public == endpoint && !found.Alive {
			found = g
		}
	}
	return found
}

// OmitsEndpoint reports whether a file has no endpoint for the cluster. The device then reaches only its backup
// gateways, and not a gateway that has taken the address of a backup gateway, because that gateway has another key.
func OmitsEndpoint(f model.DeviceFile) bool {
	return clientkind.Of(f.Kind).OmitsEndpoint(len(f.Backups) > 0)
}

// NamesMember reports whether a file refers to any member of the cluster. Dead members count too, because this gateway
// may be cut off and then sees live members as dead.
func (all Gateways) NamesMember(f model.DeviceFile) bool {
	atEndpoint := !all.ByNode(f.Gateway).Node.IsZero() || !all.ByEndpoint(f.Endpoint).Node.IsZero()
	return (atEndpoint && !OmitsEndpoint(f)) ||
		slices.ContainsFunc(f.Backups, func(b model.BackupGateway) bool { return !all.ByNode(b.Node).Node.IsZero() })
}

// Endpoint returns the main endpoint for the file that replaces f, and the gateway to which that endpoint belongs. If
// f's endpoint belongs to a live gateway, the result is that gateway's current address. If it belongs to no gateway, it
// is returned unchanged. A result of "" means that f's endpoint is no longer usable, and the caller must choose a new
// one.
func (all Gateways) Endpoint(f model.DeviceFile) (string, gateway.ID) {
	switch g := all.ByNode(f.Gateway); {
	case f.Gateway.IsZero():
		// an unresolved name stays as given, and is not tied to a gateway
		if at := all.ByEndpoint(f.Endpoint); !at.Unresolved {
			f.Gateway = at.Node
		}
	case g.Alive && !g.Unresolved:
		f.Endpoint = g.Public
	default:
		f.Endpoint = ""
	}
	if _, ok := ParseEndpoint(f.Endpoint); !ok {
		return "", gateway.ID{}
	}
	return f.Endpoint, f.Gateway
}

// Reachable reports whether a device with file f can send to ip. A zero ip stands for a host name.
func Reachable(ip netip.Addr, f model.DeviceFile) bool {
	if ip.IsLoopback() && f.Endpoint != "" {
		if first, _ := ParseEndpoint(f.Endpoint); !first.IsLoopback() {
			return false
		}
	}
	return !ip.Is6() || !f.IPv4Only
}

// usesBackups reports whether a device with file f can use backup gateways. A client that pins its endpoint can use
// them only if the file omits the endpoint. That is safe only if backup peers can stand for the endpoint, so not for a
// virtual address, a load balancer or a port forward.
func (all Gateways) usesBackups(f model.DeviceFile) bool {
	if f.Keepalive != nil && *f.Keepalive == 0 { // a backup peer works by its keepalives
		return false
	}
	kind := clientkind.Of(f.Kind)
	g := all.ByNode(f.Gateway)
	return !f.NoBackups && !kind.OnePeer && (!kind.Pins() || f.AtPublicName || (g.Distinct && !g.Ephemeral))
}

// hasPublicEndpoint reports whether the endpoint of file f and some gateway can be reached from the internet.
func (all Gateways) hasPublicEndpoint(f model.DeviceFile) bool {
	ip, _ := ParseEndpoint(f.Endpoint)
	return !model.IsPrivate(ip) && !all.ByEndpoint(f.Endpoint).Private &&
		slices.ContainsFunc(all, func(g Gateway) bool { return !g.Private })
}

// worksLikeEndpoint reports whether a gateway's address works wherever the endpoint of file f does.
func (all Gateways) worksLikeEndpoint(g Gateway, f model.DeviceFile) bool {
	return !g.Private || !all.hasPublicEndpoint(f)
}

// protects reports whether a device with file f can fail over to gateway n, wherever the device is.
func (all Gateways) protects(n gateway.ID, f model.DeviceFile) bool {
	g := all.ByNode(n)
	return g.Alive && all.worksLikeEndpoint(g, f)
}

// candidates returns the possible backup gateways for file f. Their addresses have the same IP version as f's endpoint,
// because wireguard-go corrupts IPv6 addresses when it also sends over IPv4. A phone gets no address that works in
// fewer places than the endpoint: its file omits the endpoint, so the phone would keep that address when it leaves.
func (all Gateways) candidates(f model.DeviceFile) (some []placement.Candidate) {
	if !all.usesBackups(f) {
		return nil
	}
	first, _ := ParseEndpoint(f.Endpoint)
	ipv4 := first.Is4() || (!first.IsValid() && slices.ContainsFunc(all, func(g Gateway) bool {
		return g.Distinct && g.IP.Is4() && !g.IP.IsLoopback()
	}))
	for _, g := range all {
		mixed := (g.IP.Is6() && ipv4) || (g.IP.Is4() && first.Is6())
		strands := g.Private && clientkind.Of(f.Kind).Pins() && all.hasPublicEndpoint(f)
		if g.Distinct && Reachable(g.IP, f) && !mixed && !strands && !g.Ephemeral {
			some = append(some, placement.Candidate{Node: g.Node, Capacity: g.Capacity, Standby: g.Standby})
		}
	}
	return some
}

// Backups chooses a file's backup gateways. If there is only one gateway, the file has none.
//
// The first choice is the gateway of the main endpoint. After the device has moved away, its main peer no longer sends
// to that gateway, so only a backup peer keeps the NAT mapping open. The next choices are the device's successors,
// preferably live ones and from more than one site. With a public endpoint, private addresses come last. The
// exits of networks then displace other gateways; see withExits.
func (all Gateways) Backups(device model.Key, f model.DeviceFile) []model.BackupGateway {
	f.Backups = all.preferredBackups(device, f)
	return all.withExits(device, f)
}

// preferredBackups is Backups without regard to networks.
func (all Gateways) preferredBackups(device model.Key, f model.DeviceFile) (chosen []model.BackupGateway) {
	ranked := placement.Successors(device, gateway.ID{}, all.candidates(f))
	if len(all) == 1 || slices.Equal(ranked, []gateway.ID{f.Gateway}) ||
		(len(ranked) == 1 && clientkind.Of(f.Kind).Pins()) {
		return nil
	}
	placement.Prefer(ranked, func(n gateway.ID) bool { return all.ByNode(n).Alive })
	placement.Prefer(ranked, func(n gateway.ID) bool { return all.worksLikeEndpoint(all.ByNode(n), f) })
	placement.Prefer(ranked, func(n gateway.ID) bool { return n == f.Gateway })
	site := func(n gateway.ID) string { return all.ByNode(n).Site }
	protects := func(n gateway.ID) bool { return all.protects(n, f) }
	for _, n := range placement.Backups(ranked, model.MaxBackups, site, protects) {
		chosen = append(chosen, model.BackupGateway{Node: n, Endpoint: all.ByNode(n).Public})
	}
	return chosen
}

// namesOneSite reports whether all backup gateways of a file are at one site although a live gateway at another site is
// available.
func (all Gateways) namesOneSite(f model.DeviceFile) bool {
	if len(f.Backups) == 0 {
		return false
	}
	site := all.ByNode(f.Backups[0].Node).Site
	if site == "" ||
		slices.ContainsFunc(f.Backups, func(b model.BackupGateway) bool { return all.ByNode(b.Node).Site != site }) {
		return false
	}
	return slices.ContainsFunc(all.candidates(f), func(c placement.Candidate) bool {
		return all.protects(c.Node, f) && all.ByNode(c.Node).Site != site
	})
}

// Problem returns the most serious reason to replace a file (one of [api.FileProblems]), or "".
func (all Gateways) Problem(f model.DeviceFile) string {
	if f.Client != nil { // a gatemesh client updates its configuration itself
		return ""
	}
	named := f.Backups
	if !f.Gateway.IsZero() && all.ByEndpoint(f.Endpoint).Node.IsZero() { // any member at that endpoint is acceptable
		named = append(slices.Clip(named), model.BackupGateway{Node: f.Gateway, Endpoint: f.Endpoint})
	}
	moved := false
	living := 0
	for _, b := range named {
		switch g := all.ByNode(b.Node); {
		case g.Node.IsZero():
			return api.FileNamesFormer
		case g.Public != b.Endpoint:
			moved = true
		case all.protects(g.Node, f) && g.HasGatewayKey():
			living++
		}
	}
	useless := func(c placement.Candidate) bool { return !all.protects(c.Node, f) }
	switch {
	case moved:
		return api.FileOldEndpoint
	case redundancy.BlocksOutside(f): // a new file would have one peer, too
		return ""
	case living < 2 && len(slices.DeleteFunc(all.candidates(f), useless)) >= 2, all.namesOneSite(f):
		return api.FileLacksBackups
	}
	return ""
}

// failsOver reports whether a configuration leads to at least two members, alive or not.
func (all Gateways) failsOver(f model.DeviceFile) bool {
	if f.Client != nil { // a gatemesh client learns of all gateways
		return len(all) > 1
	}
	ip, _ := ParseEndpoint(f.Endpoint)
	known := 0
	for _, g := range all {
		atEndpoint := g.Public == f.Endpoint || slices.Contains(g.Virtual, ip)
		isBackup := slices.Contains(f.Backups, model.BackupGateway{Node: g.Node, Endpoint: g.Public})
		if (atEndpoint && !OmitsEndpoint(f)) || (isBackup && all.worksLikeEndpoint(g, f)) {
			known++
		}
	}
	return known > 1
}

// Strands reports whether a file names only gateways that are not running. It returns false for an endpoint that
// belongs to no single gateway, such as a virtual address.
//
// For a gatemesh client, the gateways that it has learned take the place of the file. Any member counts then, because
// the client keeps trying a gateway that is down.
func (all Gateways) Strands(f model.DeviceFile) bool {
	if c := f.Client; c != nil {
		known := func(g Gateway) bool { return slices.Contains(c.Endpoints, model.HashEndpoint(g.Public)) }
		return len(c.Endpoints) > 0 && !slices.ContainsFunc(all, known) && all.ByEndpoint(f.Endpoint).Node.IsZero()
	}
	lives := func(b model.BackupGateway) bool { return all.ByNode(b.Node).Alive }
	endpointIsDead := !f.Gateway.IsZero() && !all.ByNode(f.Gateway).Alive && !all.ByEndpoint(f.Endpoint).Alive
	return (endpointIsDead || OmitsEndpoint(f)) && !slices.ContainsFunc(f.Backups, lives)
}

// HasOldPort reports whether the endpoint of a file is an address of the cluster, but with a port that the cluster has
// given up. port is the cluster's gateway-port.
func (all Gateways) HasOldPort(f model.DeviceFile, names model.DNS, port uint16) bool {
	host, inFile, err := hostport.Split(f.Endpoint)
	if err != nil || f.OtherPort || !all.ByEndpoint(f.Endpoint).Node.IsZero() {
		return false
	}
	if names.PublicName != "" && host == names.PublicName {
		return inFile != names.PublicPort
	}
	ip, _ := netip.ParseAddr(host)
	return inFile != port && slices.ContainsFunc(all, func(g Gateway) bool {
		publicHost, publicPort, _ := hostport.Split(g.Public)
		return publicPort == port && ((g.Node == f.Gateway && publicHost == host) || slices.Contains(g.Virtual, ip))
	})
}

// EntryOf describes what is at a file's endpoint. It leaves Balancer zero.
func (all Gateways) EntryOf(f model.DeviceFile) redundancy.Entry {
	ip, _ := ParseEndpoint(f.Endpoint)
	holders := 0
	for _, g := range all {
		if slices.Contains(g.Virtual, ip) {
			holders++
		}
	}
	at := all.ByEndpoint(f.Endpoint)
	forwarded := !at.Distinct && len(at.Virtual) > 0 // a router may forward a shared address to a virtual address
	foreign := at.Node.IsZero() && f.Gateway.IsZero() && !f.AtPublicName
	e := redundancy.Entry{Gateways: len(all), Holders: holders, Unknown: (foreign || forwarded) && holders == 0}
	for _, g := range all {
		if !all.worksLikeEndpoint(g, f) {
			e.Private++
		}
	}
	return e
}

// ClientBackups chooses a client's backup gateways. Once the client has acknowledged a backup gateway, that gateway is
// kept while it is a member. If it is dead, it is replaced only when a live gateway is available. This protects clients
// when this gateway is cut off: it then sees all other gateways as dead, and would otherwise drop them all. With a
// public endpoint, a private address gives way to a public address, and never replaces one. The exits of
// networks displace other gateways as in Backups.
func (all Gateways) ClientBackups(device model.Key, f model.DeviceFile) []model.BackupGateway {
	f.Backups = all.preferredClientBackups(device, f)
	return all.withExits(device, f)
}

// preferredClientBackups is ClientBackups without regard to networks.
func (all Gateways) preferredClientBackups(device model.Key, f model.DeviceFile) (chosen []model.BackupGateway) {
	dead := func(b model.BackupGateway) bool { return !all.ByNode(b.Node).Alive }
	if !all.ByNode(f.Gateway).Alive {
		f.Gateway = gateway.ID{}
	}
	fresh := slices.DeleteFunc(all.preferredBackups(device, f), dead)
	if f.Client == nil || len(all) == 1 || all.namesOneSite(f) {
		return fresh
	}
	candidates := all.candidates(f)
	for _, b := range f.Client.Backups {
		if slices.ContainsFunc(candidates, func(c placement.Candidate) bool { return c.Node == b.Node }) {
			chosen = append(chosen, model.BackupGateway{Node: b.Node, Endpoint: all.ByNode(b.Node).Public})
		}
	}
	for _, b := range fresh {
		worse := func(old model.BackupGateway) bool {
			if all.protects(b.Node, f) {
				return !all.protects(old.Node, f)
			}
			return dead(old) && !all.worksLikeEndpoint(all.ByNode(old.Node), f)
		}
		switch i := slices.IndexFunc(chosen, worse); {
		case slices.Contains(chosen, b):
		case len(chosen) < model.MaxBackups:
			chosen = append(chosen, b)
		case i >= 0:
			chosen[i] = b
		}
	}
	for _, c := range candidates { // the assigned gateway needs a NAT mapping, so that the device can return there
		g := all.ByNode(c.Node)
		b := model.BackupGateway{Node: g.Node, Endpoint: g.Public}
		if g.Alive && g.Name == f.Client.Assigned && !slices.Contains(chosen, b) {
			chosen = append([]model.BackupGateway{b}, chosen[:min(len(chosen), model.MaxBackups-1)]...)
		}
	}
	return chosen
}

// VirtualEndpoints returns the gateway's virtual addresses, each with the gateway's public port. It returns nil if the
// public address is not an address of the gateway's host. Devices then come through a router, and cannot be assumed to
// reach the virtual addresses.
func (g Gateway) VirtualEndpoints() (all []string) {
	public, err := netip.ParseAddrPort(g.Public)
	if err != nil || !slices.ContainsFunc(g.Mesh, func(a netip.AddrPort) bool { return a.Addr() == g.IP }) {
		return nil
	}
	for _, a := range g.Virtual {
		if a.Is4() == g.IP.Is4() {
			all = append(all, netip.AddrPortFrom(a, public.Port()).String())
		}
	}
	return all
}
