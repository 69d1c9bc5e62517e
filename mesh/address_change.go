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
	// addrChecks is how many checks in a row must choose an address before it replaces a routable
	// one: an interface that is being reconfigured has none, or another one, for a moment.
	addrChecks = 3
)

var errAddrChanged = errors.New("address of this gateway changed")

// Addrs are the addresses of its host that a gateway uses. They are the one of Config.Listen if that
// names one. Otherwise they follow the host, and are 127.0.0.1 until it has a network.
type Addrs struct {
	Local   netip.AddrPort // where the mesh listens, on the network that leads to the members
	Default netip.Addr     // where all others most likely reach the host
	Fixed   bool           // Config.Listen names the address
	Missing bool           // the host has lost Local, or had no network yet
}

// Addrs returns the addresses of the host that are in use now.
func (m *Mesh) Addrs() Addrs {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.own
}

// chooseAddr returns the address to use in place of current. host is from Network.Addrs; toMembers
// are the sources of the routes to the members.
func chooseAddr(current netip.Addr, host []netip.Prefix, toMembers []netip.Addr) netip.Addr {
	good := slices.DeleteFunc(slices.Clone(host), func(p netip.Prefix) bool {
		return !p.Addr().IsGlobalUnicast() || !slices.Contains(toMembers, p.Addr())
	})
	if len(good) == 0 {
		good = host[:min(len(host), 1)]
	}
	switch {
	case len(good) == 0, current.IsGlobalUnicast() && !good[0].Addr().IsGlobalUnicast():
		return current // it may come back
	case indexAddr(host, current) >= 0 && slices.ContainsFunc(good, func(p netip.Prefix) bool { return p.Contains(current) }):
		return current
	}
	return good[0].Addr()
}

// steadyAddr is an address that changes only to one that lasts.
type steadyAddr struct {
	addr, next netip.Addr
	checks     int // in a row that chose next
}

func (s *steadyAddr) propose(a netip.Addr) {
	if a != s.next {
		s.next, s.checks = a, 0
	}
	if s.checks++; s.checks >= addrChecks || !s.addr.IsGlobalUnicast() {
		s.addr = a
	}
}

// hostFollower chooses a gateway's addresses again when the host's have changed. It does not when
// members move: two gateways could chase each other from network to network forever.
type hostFollower struct {
	network Network
	members func() []netip.AddrPort // may be nil
	bound   netip.AddrPort

	host             []netip.Prefix // at the last check
	unchanged        int            // checks since host changed
	local, byDefault steadyAddr
}

func newHostFollower(cfg Config, bound netip.AddrPort) *hostFollower {
	loopback := steadyAddr{addr: netip.AddrFrom4([4]byte{127, 0, 0, 1})}
	return &hostFollower{network: cfg.Network, members: cfg.KnownAddrs, bound: bound, local: loopback, byDefault: loopback}
}

// check returns the addresses to use now, and whether the host's have changed since the last call.
func (f *hostFollower) check() (own Addrs, changed bool) {
	host := f.network.Addrs()
	f.unchanged++
	if changed = !slices.Equal(host, f.host); changed {
		f.host, f.unchanged = host, 0
	}
	if a := f.bound.Addr(); a.IsValid() && !a.IsUnspecified() {
		return Addrs{Local: f.bound, Default: a, Fixed: true, Missing: !a.IsLoopback() && !f.network.Local(a)}, changed
	}
	if f.unchanged < 2 || f.local.next != f.local.addr { // twice: routes come after addresses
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

// watchAddr keeps Addr and Addrs true while the host changes.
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
		if wait = addrCheckInterval; quiet > addrChecks && m.Resting() && !own.Missing {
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

// changeAddr advertises a new address: it closes all links, so that new ones announce it, and
// restarts serf under a new name.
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

// currentAddr returns the advertised address and the number in this gateway's serf name.
func (m *Mesh) currentAddr() (netip.AddrPort, uint64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.addr, m.gossipBoot
}

// newBoot returns a random number for a process or an instance of serf.
func newBoot() (uint64, error) {
	var b [8]byte
	if _, err := rand.Read(b[:]); err != nil {
		return 0, err
	}
	return binary.BigEndian.Uint64(b[:]), nil
}
