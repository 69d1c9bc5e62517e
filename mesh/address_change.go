package mesh

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"net/netip"
	"slices"
	"time"

	"gatemesh/node/loop"
)

const (
	addrCheckInterval = time.Second // how often the host's addresses are read
	// addrChecks is how many consecutive checks must choose a new address before it replaces a routable one. An interface that
	// is being reconfigured briefly has no address, or a different one.
	addrChecks = 3
)

var errAddrChanged = errors.New("address of this gateway changed")

// Addrs are the host addresses that a gateway uses. If Config.Listen names an address, that address is used. Otherwise they
// track the host's addresses, and are 127.0.0.1 until the host has a network.
type Addrs struct {
	Local   netip.AddrPort // where the mesh listens, on the network that leads to the members
	Default netip.Addr     // where other clients most likely reach the host
	Fixed   bool           // Config.Listen names the address
	Missing bool           // the host has lost Local, or had no network yet
}

// Addrs returns the addresses of the host that are in use now.
func (m *Mesh) Addrs() Addrs {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.own
}

// chooseAddr returns the address to use in place of current. host is the result of Network.Addrs; toMembers are the source
// addresses of the routes to the members.
func chooseAddr(current netip.Addr, host []netip.Prefix, toMembers []netip.Addr) netip.Addr {
	good := slices.DeleteFunc(slices.Clone(host), func(p netip.Prefix) bool {
		return !p.Addr().IsGlobalUnicast() || !slices.Contains(toMembers, p.Addr())
	})
	if len(good) == 0 {
		good = host[:min(len(host), 1)]
	}
	switch {
	case len(good) == 0, current.IsGlobalUnicast() && !good[0].Addr().IsGlobalUnicast():
		return current // the current address may come back
	case indexAddr(host, current) >= 0 && slices.ContainsFunc(good, func(p netip.Prefix) bool { return p.Contains(current) }):
		return current
	}
	return good[0].Addr()
}

// debouncedAddr is an address that changes only after the new value has been stable for addrChecks checks.
type debouncedAddr struct {
	addr, next netip.Addr
	checks     int // consecutive checks that chose next
}

func (s *debouncedAddr) propose(a netip.Addr) {
	if a != s.next {
		s.next, s.checks = a, 0
	}
	if s.checks++; s.checks >= addrChecks || !s.addr.IsGlobalUnicast() {
		s.addr = a
	}
}

// hostFollower reselects the gateway's addresses when the host's addresses change. It ignores address changes of other members,
// or two gateways could chase each other from network to network forever.
type hostFollower struct {
	network Network
	members func() []netip.AddrPort // may be nil
	bound   netip.AddrPort

	host             []netip.Prefix // at the last check
	unchanged        int            // checks since host changed
	local, byDefault debouncedAddr
}

func newHostFollower(cfg Config, bound netip.AddrPort) *hostFollower {
	loopback := debouncedAddr{addr: netip.AddrFrom4([4]byte{127, 0, 0, 1})}
	return &hostFollower{network: cfg.Network, members: cfg.KnownAddrs, bound: bound, local: loopback, byDefault: loopback}
}

// check returns the addresses to use now, and whether the host's addresses have changed since the last call.
func (f *hostFollower) check() (own Addrs, changed bool) {
	host := f.network.Addrs()
	f.unchanged++
	if changed = !slices.Equal(host, f.host); changed {
		f.host, f.unchanged = host, 0
	}
	if a := f.bound.Addr(); a.IsValid() && !a.IsUnspecified() {
		return Addrs{Local: f.bound, Default: a, Fixed: true, Missing: !a.IsLoopback() && !f.network.Local(a)}, changed
	}
	if f.unchanged < 2 || f.local.next != f.local.addr { // twice: routes appear after addresses
		f.local.propose(chooseAddr(f.local.addr, host, f.sourcesToMembers()))
	}
	f.byDefault.propose(chooseAddr(f.byDefault.addr, host, nil))
	return Addrs{
		Local: netip.AddrPortFrom(f.local.addr, f.bound.Port()), Default: f.byDefault.addr,
		Missing: indexAddr(host, f.local.next) < 0,
	}, changed
}

func (f *hostFollower) sourcesToMembers() (sources []netip.Addr) {
	if f.members == nil {
		return nil
	}
	for _, a := range f.members() {
		sources = append(sources, f.network.Source(a.Addr()))
	}
	return sources
}

// watchAddr updates Addr and Addrs when the host's addresses change.
func (m *Mesh) watchAddr(ctx context.Context) error {
	var host *loop.Host // nil: the addresses are read each time
	if m.cfg.Network == System {
		host = loop.WatchHost()
		defer host.Close()
	}
	for wait, quiet := addrCheckInterval, 0; loop.Sleep(ctx, wait) == nil; quiet++ {
		own, changed := m.Addrs(), false
		if host.Changed() {
			quiet = 0
		}
		if quiet <= addrChecks {
			own, changed = m.follower.check()
		}
		if wait = addrCheckInterval; quiet > addrChecks && m.IsSingleGateway() && !own.Missing {
			wait = loop.Until(loop.Period)
		}
		m.mu.Lock()
		changed = changed || own != m.own
		m.own = own
		m.mu.Unlock()
		if to := cmp.Or(m.cfg.Advertise(), own.Local); to != m.Addr() {
			if err := m.changeAddr(to); err != nil {
				return err
			}
			changed = true
		}
		if changed {
			m.cfg.AddrsChanged()
		}
	}
	return ctx.Err()
}

// changeAddr advertises a new address. It closes all links, so that their replacements announce the address, and restarts serf
// under a new name.
func (m *Mesh) changeAddr(to netip.AddrPort) error {
	boot, err := newBoot()
	if err != nil {
		return err
	}
	m.mu.Lock()
	m.addr, m.gossipBoot = to, boot
	m.mu.Unlock()
	loop.Wake(m.addrChanged) // if a restart is already pending, it uses the new address
	for _, l := range m.links() {
		l.close(errAddrChanged)
	}
	return nil
}

// currentAddr returns the advertised address and the boot number in this gateway's serf name.
func (m *Mesh) currentAddr() (netip.AddrPort, uint64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.addr, m.gossipBoot
}

// newBoot returns a random boot number, which identifies a process or an instance of serf.
func newBoot() (uint64, error) {
	var b [8]byte
	if _, err := rand.Read(b[:]); err != nil {
		return 0, err
	}
	return binary.BigEndian.Uint64(b[:]), nil
}
