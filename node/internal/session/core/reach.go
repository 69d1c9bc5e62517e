package core

import (
	"cmp"
	"net"
	"net/netip"
	"slices"

	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/node/internal/clientkind"
	"gatemesh/node/internal/peers"
	"gatemesh/node/internal/vip"
	"gatemesh/vpn"
)

// This file says which gateways can reach a device, and how. Its functions change nothing. They read replicated state: rows,
// files, NAT mappings and heartbeats. So all gateways rank a device's successors alike, once that state has arrived and
// they agree on which gateways are alive. Only losesEntry, balancerOf and sharesAddress also read this gateway's own state.

// noFile stands in for the file of a device that has just been removed.
var noFile model.DeviceFile

// fileOf returns the read-only record of a device's last configuration file.
func (c *Core) fileOf(k model.Key) *model.DeviceFile {
	if record, _ := c.read.Device(k); record != nil {
		return record.File
	}
	return &noFile
}

// endpointIn returns the IP address of a file's endpoint. The result is invalid if the endpoint is a host name or
// unknown.
func endpointIn(f *model.DeviceFile) netip.Addr {
	at, _ := netip.ParseAddrPort(f.Endpoint)
	return at.Addr()
}

// fileListsBackup reports whether a device's latest configuration file lists a gateway as a backup gateway.
func (c *Core) fileListsBackup(k model.Key, n gateway.ID) bool {
	return slices.ContainsFunc(c.fileOf(k).Backups, func(b model.BackupGateway) bool { return b.Node == n })
}

// hasBackupPeer reports whether a device has a NAT mapping for a gateway, or will open one according to its
// configuration file.
func (c *Core) hasBackupPeer(k model.Key, n gateway.ID) bool {
	return c.mappings(k).has(n) || c.fileListsBackup(k, n)
}

// liveMappings returns the live gateways for which a device's backup peers hold a NAT mapping open.
func (c *Core) liveMappings(k model.Key) []gateway.ID {
	return slices.DeleteFunc(c.mappings(k).gateways(), func(n gateway.ID) bool { return !c.lives(n) })
}

// trustedMappings returns the gateways to which the row's device is expected to roam. Normally these are all gateways
// that have a NAT mapping for the device.
//
// It returns nil in two cases. In the first, the device has failed to roam although it had a mapping. In the second,
// the device is in state Filtered and has a mapping that its latest configuration file does not list. learnRoute
// ignores such mappings, so it records Filtered even if the device failed to roam despite one.
func (c *Core) trustedMappings(row placement.Session) []gateway.ID {
	open := c.mappings(row.Device).gateways()
	unnamed := func(n gateway.ID) bool { return n != row.Entry() && c.lives(n) && !c.fileListsBackup(row.Device, n) }
	if row.Roaming.IgnoresPaths() {
		return nil
	}
	if row.Roaming == placement.Filtered && slices.ContainsFunc(open, unnamed) {
		return nil
	}
	return open
}

// reaches reports whether a gateway is known to reach the row's device. Other gateways may reach the device too,
// because most devices on a LAN need no NAT mapping.
func (c *Core) reaches(n gateway.ID, row placement.Session) bool {
	return n == c.firstSuccessor(row) || (!row.Roaming.IgnoresPaths() && c.mappings(row.Device).has(n))
}

// nonRoaming reports whether the row's device is known to accept replies only from the address that it sends to. If the
// cause is the device's NAT, the device counts as non-roaming only until one of its backup peers opens a mapping.
// Devices on TCP or behind a load balancer are always non-roaming, because they hear only the gateway that has their
// connection or flow. So are the kinds of client that keep their endpoint.
func (c *Core) nonRoaming(row placement.Session) bool {
	if vpn.IsStream(row.Endpoint) || c.isBalanced(row) {
		return true
	}
	if row.Roaming.IgnoresPaths() || c.keepsEndpoint(row.Device) {
		return true
	}
	return row.Roaming == placement.Filtered && len(c.mappings(row.Device).open) == 0
}

// keepsEndpoint reports whether a device's kind of client sends only to the endpoint in the device's file.
func (c *Core) keepsEndpoint(k model.Key) bool {
	f := c.fileOf(k)
	return clientkind.Of(f.Kind).KeepsEndpoint(len(f.Backups) > 0)
}

// mayNeedEntry reports whether the row's device may be unable to use any gateway but its entry gateway: it is
// non-roaming, or it has one peer and has never been asked to follow another gateway.
func (c *Core) mayNeedEntry(row placement.Session) bool {
	f := c.fileOf(row.Device)
	onePeer := (len(f.Backups) == 0 || f.Renewed) && len(c.mappings(row.Device).open) == 0
	return c.nonRoaming(row) || (onePeer && row.Roaming != placement.Follows)
}

// latestAt returns the latest row of a device, updated with the entry gateway and the local address at which an
// initiation has arrived, on which nonRoaming depends. The row keeps its endpoint, with two exceptions in which the
// initiation's source address replaces it: either address is a TCP connection, or the cluster has a load balancer and
// exactly one address is loopback.
func (c *Core) latestAt(k model.Key, from netip.AddrPort, entry gateway.ID, local netip.Addr) placement.Session {
	last, _ := c.table.Latest(k)
	last.Device = k
	last.Proxy = entry
	last.Local = local
	tunnelled := len(c.world.Settings.Balancers) > 0 && from.Addr().IsLoopback() != last.Endpoint.Addr().IsLoopback()
	if vpn.IsStream(from) || vpn.IsStream(last.Endpoint) || tunnelled {
		last.Roaming = last.RoamingAt(from)
		last.Endpoint = from
	}
	return last
}

// virtualOf returns the status of the address that the row's device sends to. It is zero unless that address is
// virtual.
func virtualOf(row placement.Session, all []vip.Status) vip.Status {
	for _, s := range all {
		if s.Addr == row.Local {
			return s
		}
	}
	return vip.Status{}
}

func (c *Core) virtualOf(row placement.Session) vip.Status { return virtualOf(row, c.world.Virtual) }

func (c *Core) isVirtual(a netip.Addr) bool {
	return c.virtualOf(placement.Session{Local: a}).Addr.IsValid()
}

// EntryOf returns the entry gateway of the row's device: the current holder of the address that the device sends to.
func EntryOf(row placement.Session, virtual []vip.Status) gateway.ID {
	return cmp.Or(virtualOf(row, virtual).Holder, row.Entry())
}

func (c *Core) entryOf(row placement.Session) gateway.ID { return EntryOf(row, c.world.Virtual) }

// firstSuccessor returns the gateway that the row's device will send to once its serving gateway is gone. For a device
// that sends to a virtual address, this is the holder or the next holder, so the result is the same before and after
// the address moves. For any other device, firstSuccessor returns the current entry gateway, which may be the serving
// gateway itself.
//
// It also returns the serving gateway for a device that sends to a virtual address at that gateway but has NAT
// mappings for other gateways. Such devices can then be spread over those gateways, instead of all going to the next
// holder.
func (c *Core) firstSuccessor(row placement.Session) gateway.ID {
	v := c.virtualOf(row)
	if !v.Addr.IsValid() {
		return row.Entry()
	}
	isOther := func(n gateway.ID) bool { return !n.IsZero() && n != row.Gateway }
	mayRoam := row.Proxy.IsZero() && !row.Roaming.IgnoresPaths()
	if mayRoam && slices.ContainsFunc(c.liveMappings(row.Device), isOther) {
		return row.Entry()
	}
	if isOther(v.Holder) {
		return v.Holder
	}
	if len(v.Next) > 0 {
		return v.Next[0]
	}
	return row.Entry()
}

// losesEntry reports whether the entry gateway of the row's device is dead, is stopping or has lost its data plane, and
// no other gateway will take over its address.
func (c *Core) losesEntry(row placement.Session) bool {
	entry := c.entryOf(row)
	if entry == c.self && c.world.Own.Lifecycle == Running {
		return false
	}
	if g := c.world.Peers.Of(entry); g.Alive() && !g.Report.Stopping {
		return false
	}
	return len(c.virtualOf(row).Next) == 0
}

// Gateways that share a public address are behind a load balancer if the cluster's setting says so. The balancer
// decides which gateway receives a device's datagrams, so replies must go through that gateway. A direct reply would be
// dropped, or would make the device bypass the balancer permanently.
//
// Routers to which the gateways announce the address count as a balancer, too. But every gateway can send from that
// address, so a device's serving gateway need not wait until the routers have moved the device's flow.

// balancerOf returns the balancer that the row's device depends on, if any. Two kinds of device bypass the balancer. A
// device with a NAT mapping reaches a backup gateway directly. A device with a loopback source address uses a tunnel
// that ends on the gateway's host. For an announced address, the row itself shows whether the device sends there.
func (c *Core) balancerOf(row placement.Session) Balancer {
	settings := c.world.Settings
	if len(settings.Balancers) == 0 {
		return Balancer{}
	}
	isTunnelled := vpn.IsStream(row.Endpoint) || row.Endpoint.Addr().IsLoopback()
	if isTunnelled || c.isVirtual(row.Local) {
		return Balancer{}
	}
	b := settings.Balancers[row.Entry()]
	if _, member := settings.Members[row.Entry()]; !member { // an ephemeral gateway has left
		b = settings.Balancers[c.self]
	}
	if b.Announced.IsValid() {
		if row.Local != b.Announced {
			return Balancer{}
		}
		return b
	}
	if hasMapping := len(c.mappings(row.Device).open) > 0; hasMapping {
		return Balancer{}
	}
	record, _ := c.read.Device(row.Device)
	if record == nil || !sendsTo(b, record.File, settings.ClientBalancers.For(record.Tags), settings.PublicName) {
		return Balancer{}
	}
	return b
}

// sendsTo reports whether a device with the configuration file f sends to a balancer. The "preferred" argument is the
// device's entry in [model.SettingClientBalancers].
func sendsTo(b Balancer, f *model.DeviceFile, preferred, publicName string) bool {
	if f.Client != nil && preferred != "" {
		return preferred == b.Address
	}
	if f.Client != nil && (f.Endpoint == "" || !f.Gateway.IsZero()) { // our own client tries every gateway's address
		return true
	}
	if host, _, _ := net.SplitHostPort(f.Endpoint); host != "" && host == publicName {
		return true
	}
	return f.Endpoint == b.Address
}

// isBalanced reports whether the row's device depends on a load balancer.
func (c *Core) isBalanced(row placement.Session) bool { return c.balancerOf(row).Address != "" }

// mayBeBalanced reports whether the datagrams of the row's device may come from a load balancer, even if no setting
// says so: their source is the endpoint in the device's file, or is in the gateways' own network. Any other source is
// the device's own router.
func (c *Core) mayBeBalanced(row placement.Session) bool {
	return c.isBalanced(row) || row.Endpoint.Addr() == endpointIn(c.fileOf(row.Device)) ||
		model.IsPrivate(row.Endpoint.Addr())
}

// sharesAddress reports whether the row's device sends to an address that this gateway can send from, too.
func (c *Core) sharesAddress(row placement.Session) bool {
	return row.Local.IsValid() && row.Local == c.world.Settings.Balancers[c.self].Announced
}

// A client keeps the source of the last authentic message as its endpoint, even after it changes networks. So if
// gateway B sends directly to a device whose entry gateway is A, the device uses B's address from then on. That is safe
// only on two conditions, and otherwise B must send through A as a proxy. Core.allowsDirect decides.
//
//   - The device's file names B's address. A device may have a route or a firewall rule for no other address, and it
//     never returns to the endpoint in its file, even if that endpoint is a virtual address that survives B.
//   - B's address is reachable from every network from which the device's configured endpoint is reachable. Only IPv4
//     is considered, because IPv6 is rarely translated.

// The properties of a gateway's public address.
const (
	PrivateAddress peers.AddressKind = 1 << iota // the address works only within one network
	// belongs to a NAT or balancer; new outgoing flows may use another source
	TranslatedAddress
	// with TranslatedAddress: new flows to the internet use the public address
	OneToOneNAT
)

// position is what a gateway knows of a device when it decides whether to send directly.
type position struct {
	privateEndpoint bool // the device sends to a private address
	privateSource   bool // the device's source address is private, so it may bypass the gateways' NAT
	hasMapping      bool // a backup peer has a flow to the public address, so replies in it come from that address
}

// addressWorks reports whether a gateway's address of this kind works wherever the device's endpoint does.
func addressWorks(k peers.AddressKind, p position) bool {
	if private := k&PrivateAddress != 0; private != p.privateEndpoint {
		return p.privateEndpoint
	}
	if k&TranslatedAddress == 0 || p.hasMapping {
		return true
	}
	// This is a new flow. It has the public address as its source only if it passes through a 1:1 NAT.
	return k&OneToOneNAT != 0 && !p.privateSource
}

// addressKindOf returns the kind of a living gateway's public address.
func (c *Core) addressKindOf(n gateway.ID) peers.AddressKind {
	if n == c.self {
		return c.world.Own.Address
	}
	return c.world.Peers.Of(n).Report.Address
}

// hasPrivateEndpoint reports whether the row's device sends to a private address. It uses the first of three sources
// that applies. The first is the row's local address, if that is private and the entry gateway is alive and has a
// global public address on its own host. The second is the endpoint in the device's configuration file, if that is an
// IPv4 address. The last is what is known about the entry gateway's addresses.
func (c *Core) hasPrivateEndpoint(row placement.Session) bool {
	entry := c.entryOf(row)
	kind := c.addressKindOf(entry)
	seen := kind == 0 && model.IsPrivate(row.Local)
	if configured := endpointIn(c.fileOf(row.Device)); configured.Is4() && (!seen || !c.lives(entry)) {
		return model.IsPrivate(configured)
	}
	return seen || kind&PrivateAddress != 0
}

// addressWorks reports whether the address from which gateway n sends to the row's device works wherever the device's
// endpoint does.
func (c *Core) addressWorks(n gateway.ID, row placement.Session, hasMapping bool) bool {
	kind := c.addressKindOf(n)
	source := row.Endpoint.Addr()
	return kind == 0 || !source.Is4() ||
		addressWorks(kind, position{c.hasPrivateEndpoint(row), model.IsPrivate(source), hasMapping})
}

// mayLearn reports whether a device can be relied on to use the address of gateway n. A NAT mapping shows that the file
// in use names the gateway. A renewed file proves nothing, because the device may not have loaded the file yet. Our own
// client can use any gateway, and finds another by itself.
func (c *Core) mayLearn(k model.Key, n gateway.ID) bool {
	f := c.fileOf(k)
	switch {
	case c.keepsEndpoint(k):
		return false
	case c.world.Settings.AnyAddress, f.Client != nil, c.mappings(k).has(n):
		return true
	case f.Renewed:
		return false
	}
	g := model.BackupGateway{Node: n, Endpoint: c.world.Settings.Members[n].Public}
	isEndpoint := g == model.BackupGateway{Node: f.Gateway, Endpoint: f.Endpoint}
	return isEndpoint || slices.Contains(f.Backups, g)
}

// allowsDirect reports whether gateway n may send to the row's device without a proxy, so that the device learns the
// gateway's address. Any gateway may do so if the device is losing its entry gateway.
func (c *Core) allowsDirect(n gateway.ID, row placement.Session, hasMapping bool) bool {
	return (c.mayLearn(row.Device, n) && c.addressWorks(n, row, hasMapping)) || c.losesEntry(row)
}

// maySendDirectly is allowsDirect for a running session: only a NAT mapping that is open now counts.
func (c *Core) maySendDirectly(n gateway.ID, row placement.Session) bool {
	return c.allowsDirect(n, row, c.mappings(row.Device).has(n))
}

// mayAnswerDirectly is like allowsDirect, for the response to an initiation. It treats a backup gateway in the device's
// configuration file as if its NAT mapping were already open.
func (c *Core) mayAnswerDirectly(n gateway.ID, last placement.Session, from netip.AddrPort) bool {
	last.Endpoint = from
	return c.allowsDirect(n, last, c.hasBackupPeer(last.Device, n))
}

// Outlook is what a row's device can rely on if a gateway fails.
type Outlook struct {
	Entry    gateway.ID // see [EntryOf]
	Virtual  vip.Status // of the address that the device sends to; zero unless that address is virtual
	Balancer Balancer   // that the device depends on
	Shared   bool       // the device sends to an announced address, from which this gateway can send, too

	Mappings []gateway.ID // the live gateways for which the device holds a NAT mapping open
	Trusted  []gateway.ID // the gateways with such a mapping, live or not, to which the device is expected to roam
}

// Outlook returns the outlook of the row's device. The caller owns the slices, except Virtual.Next.
func (c *Core) Outlook(row placement.Session) Outlook {
	return Outlook{
		Entry:    c.entryOf(row),
		Virtual:  c.virtualOf(row),
		Balancer: c.balancerOf(row),
		Shared:   c.sharesAddress(row),
		Mappings: c.liveMappings(row.Device),
		Trusted:  c.trustedMappings(row),
	}
}

// Prospect says how a gateway that accepts devices could serve a device.
type Prospect struct {
	ID           gateway.ID
	Direct       bool // it may send to the device without a proxy
	AddressWorks bool // its address works wherever the device's endpoint does, even without a NAT mapping
}

// Prospects returns the gateways that accept devices, in the order in which they would take over the row's device. The
// row's serving gateway comes last. The caller owns the slice.
func (c *Core) Prospects(row placement.Session) (all []Prospect) {
	candidates := c.servingCandidates()
	ranked := c.successors(row, candidates)
	if slices.ContainsFunc(candidates, func(s placement.Candidate) bool { return s.Node == row.Gateway }) {
		ranked = append(ranked, row.Gateway)
	}
	for _, n := range ranked {
		all = append(all, Prospect{n, c.maySendDirectly(n, row), c.addressWorks(n, row, false)})
	}
	return all
}
