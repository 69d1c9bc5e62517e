package session

import (
	"cmp"
	"context"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/internal/hostaddr"
	"gatemesh/internal/loop"
	"gatemesh/node/internal/peers"
	"gatemesh/node/internal/session/core"
)

const (
	publicReview  = time.Minute
	publicTimeout = 2 * time.Second // timeout of a name lookup
)

// isLocalName reports whether a host name cannot exist in the internet's DNS.
func isLocalName(name string) bool {
	name = strings.ToLower(strings.TrimSuffix(name, "."))
	under := func(domain string) bool { return strings.HasSuffix(name, domain) }
	return !strings.Contains(name, ".") ||
		slices.ContainsFunc([]string{".local", ".lan", ".internal", ".home.arpa"}, under)
}

// publicAddress is what a gateway has found out about its own public address.
type publicAddress struct {
	kind    peers.AddressKind
	sources hostaddr.Sources
	port    uint16 // 0: not known
}

// publicFacts holds the inputs from which a publicAddress is derived.
type publicFacts struct {
	name       string       // host name in the public address; "" for an IP address
	addrs      []netip.Addr // addresses of that host; empty if the name did not resolve
	virtual    []netip.Addr
	isLocal    func(netip.Addr) bool
	globalHost bool   // see isGlobalHost
	nat        string // the value of [model.SettingGatewayNAT]
}

// isGlobalHost reports whether a gateway's mesh address is a global IPv4 address of its host. A global IPv6 address
// says nothing about a NAT for IPv4.
func isGlobalHost(mesh netip.Addr, isLocal func(netip.Addr) bool) bool {
	return mesh.Is4() && !model.IsPrivate(mesh) && isLocal(mesh)
}

// classify determines the kind of the public address. If a name has several addresses, one of this gateway's own is
// preferred.
func (f publicFacts) classify() (p publicAddress) {
	addrs := slices.DeleteFunc(slices.Clone(f.addrs), func(a netip.Addr) bool { return !a.Is4() || a.IsLoopback() })
	var a netip.Addr
	i := slices.IndexFunc(addrs, func(a netip.Addr) bool { return slices.Contains(f.virtual, a) || f.isLocal(a) })
	if len(addrs) > 0 {
		a = addrs[max(i, 0)]
	}
	global := a.IsValid() && !model.IsPrivate(a)
	own := i >= 0
	switch {
	case f.name == "" && !a.IsValid():
	// for example, /etc/hosts maps the host's own name to 127.0.1.1
	case !a.IsValid() && f.globalHost && !isLocalName(f.name):
	case global && slices.Contains(f.virtual, a):
		if !f.globalHost { // a gateway that does not hold the virtual address sends from its own address
			p.kind = core.TranslatedAddress
		}
	case global && own:
	// the name may resolve differently outside
	case global, f.name != "" && !isLocalName(f.name) && f.nat != model.NATAbsent:
		p.kind = core.TranslatedAddress
	case own, !a.IsValid():
		p.kind = core.PrivateAddress
	default:
		p.kind = core.PrivateAddress | core.TranslatedAddress
	}
	if p.kind == core.TranslatedAddress && f.nat == model.NATOneToOne {
		p.kind |= core.OneToOneNAT
	}
	return p
}

// publicRecord holds the stored settings that concern this gateway's public address.
type publicRecord struct {
	endpoint string // host:port
	virtual  []netip.Addr
	nat      string
}

// ownPublic keeps this gateway's publicAddress.
type ownPublic struct {
	wakeup  chan struct{} // capacity 1
	record  atomic.Pointer[publicRecord]
	current atomic.Pointer[publicAddress]
}

func (o *ownPublic) setRecord(r publicRecord) {
	old := o.record.Swap(&r)
	if old == nil || old.endpoint != r.endpoint || old.nat != r.nat || !slices.Equal(old.virtual, r.virtual) {
		loop.Wake(o.wakeup)
	}
}

// publicLoop keeps this gateway's publicAddress up to date. If a name stops resolving, its previous addresses are kept.
func (m *Manager) publicLoop(ctx context.Context) error {
	f := publicFacts{isLocal: m.cfg.IsLocal}
	for loop.Wait(ctx, m.public.wakeup, time.After(publicReview)) {
		r := m.public.record.Load()
		if r == nil {
			continue
		}
		host, service, _ := net.SplitHostPort(r.endpoint) // checked when it was set
		port, _ := strconv.ParseUint(service, 10, 16)
		if a, err := netip.ParseAddr(host); err == nil || host == "" {
			f.name = ""
			f.addrs = []netip.Addr{a.Unmap()}
		} else if found := m.lookUp(ctx, host); len(found) > 0 || f.name != host {
			f.name = host
			f.addrs = found
		}
		own := m.meshAddress(m.self)
		f.virtual = r.virtual
		f.nat = r.nat
		f.globalHost = isGlobalHost(own, m.cfg.IsLocal)
		p := f.classify()
		p.port = uint16(port)
		p.sources = m.mesh.Sources(slices.DeleteFunc(slices.Clone(f.addrs), func(a netip.Addr) bool {
			return !a.IsValid() || !f.isLocal(a)
		}))
		m.public.current.Store(&p)
	}
	return nil
}

// lookUp returns the addresses of a name; none if the lookup fails.
func (m *Manager) lookUp(ctx context.Context, name string) (addrs []netip.Addr) {
	ctx, cancel := context.WithTimeout(ctx, publicTimeout)
	defer cancel()
	// ignore the error: the status command warns of a name that does not exist
	found, _ := m.cfg.Resolve(ctx, "ip", name)
	for _, a := range found {
		addrs = append(addrs, a.Unmap())
	}
	return addrs
}

// publicAddress returns the kind of this gateway's public address, and the addresses from which it sends to devices.
func (m *Manager) publicAddress() (kind peers.AddressKind, sources hostaddr.Sources) {
	p := m.public.current.Load()
	if p == nil {
		return 0, sources
	}
	if port := m.engine.Port(); p.port != 0 && port != 0 && p.port != port { // a port forward
		return p.kind&core.PrivateAddress | core.TranslatedAddress, p.sources
	}
	return p.kind, p.sources
}

// HasPrivateAddress reports whether a member's public address works only within one network. It does not block.
func (m *Manager) HasPrivateAddress(member model.Gateway) bool {
	kind, _ := m.publicAddress()
	if member.Node != m.self {
		g := m.peers.Of(member.Node)
		kind = g.Report.Address
		if !g.HasReport() {
			kind = core.PrivateAddress // leaves the decision to the form of the address
		}
	}
	var nat string
	if r := m.public.record.Load(); r != nil {
		nat = r.nat
	}
	return isPrivateEndpoint(member.Public, kind, nat)
}

// isPrivateEndpoint reports whether an endpoint is private. A name is private if its gateway reports that kind, and if
// such a name can be private at all: the report may still be about the gateway's previous address.
func isPrivateEndpoint(endpoint string, reported peers.AddressKind, nat string) bool {
	host, _, _ := net.SplitHostPort(endpoint)
	if a, err := netip.ParseAddr(host); err == nil {
		return model.IsPrivate(a)
	}
	return reported&publicFacts{name: host, nat: nat}.classify().kind&core.PrivateAddress != 0
}

// DialsOut reports whether a member has only private addresses, while another member has its mesh port on the
// internet. Such a gateway, as in an office, opens its connections itself, and nobody outside can connect to it.
// DialsOut does not block.
func (m *Manager) DialsOut(id gateway.ID) bool {
	members := m.settings.Load().Members
	if a := m.meshAddress(id); !model.IsPrivate(a) || a.IsLoopback() || !m.HasPrivateAddress(members[id]) {
		return false
	}
	for other := range members {
		if m.OnInternet(other) {
			return true
		}
	}
	return false
}

// DevicesReach reports whether the devices of this gateway may reach another member. A gateway that dials out is
// reached only from private networks, where the devices of another such gateway may be. DevicesReach does not block.
func (m *Manager) DevicesReach(id gateway.ID) bool { return !m.DialsOut(id) || m.DialsOut(m.self) }

// BothDialOut reports whether this gateway and another both dial out, and so are linked through a relay. That is their
// normal state. Two gateways in the same office have a direct link instead.
func (m *Manager) BothDialOut(id gateway.ID) bool {
	return !m.peers.Of(id).Relay.IsZero() && m.DialsOut(m.self) && m.DialsOut(id)
}

// OnInternet reports whether a gateway advertises a global address for its mesh port. It does not block.
func (m *Manager) OnInternet(id gateway.ID) bool {
	a := m.meshAddress(id)
	return a.IsValid() && !model.IsPrivate(a)
}

// meshAddress returns the address that a gateway has last advertised; invalid if it is unknown. For this gateway, the
// outside address counts if there is one.
func (m *Manager) meshAddress(id gateway.ID) netip.Addr {
	if id == m.self && m.mesh != nil {
		return cmp.Or(m.mesh.Addrs().Outside, m.mesh.Addr()).Addr().Unmap()
	}
	return m.peers.Of(id).Addr.Addr().Unmap()
}
