package membership

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/loop"
)

const (
	resolveInterval = 30 * time.Second // between lookups of the name in Config.MeshPublic
	resolveRetry    = 2 * time.Second  // after a failed lookup
)

// OnAddrsChanged implements [mesh.Config.AddrsChanged].
func (m *Manager) OnAddrsChanged() {
	loop.Wake(m.addressChanged)
	loop.Wake(m.scanDue)
}

// watchOwnAddress rewrites this gateway's store entry when its addresses change, so that other gateways and new devices find it.
// It logs when an address problem starts and ends.
func (m *Manager) watchOwnAddress(ctx context.Context) error {
	for problem := ""; ; {
		switch c := m.CheckAddress(); {
		case c.Result != api.OK && c.Text != problem:
			problem = c.Text
			m.log.Warn("others may not reach this gateway", "reason", c.Text, "hint", c.Hint)
		case c.Result == api.OK && problem != "":
			problem = ""
			m.log.Info("this gateway has a usable address now")
		}
		var retry <-chan time.Time
		if err := m.publishAddresses(ctx); err != nil && ctx.Err() == nil {
			if !errors.Is(err, cluster.ErrReadOnly) {
				m.log.Warn("new address not published yet, retrying", "err", err)
			}
			retry = time.After(roomCheckInterval)
		}
		if !loop.Wait(ctx, m.addressChanged, retry) {
			return nil
		}
	}
}

// addresses are the default addresses that a gateway advertises to other gateways and to devices.
type addresses struct {
	mesh   netip.AddrPort
	public string
}

// publishAddresses rewrites this gateway's store entry if the addresses have changed since the last write.
func (m *Manager) publishAddresses(ctx context.Context) error {
	is := addresses{m.mesh.Addr(), m.publicAddress()}
	if is == m.published {
		return nil
	}
	if err := m.publishSelf(ctx); err != nil {
		return err
	}
	m.published = is
	m.log.Info("address of this gateway changed", "mesh", is.mesh, "public", m.Self().Public)
	return nil
}

// publicAddress returns the default endpoint for devices: --public if set, else the host of --mesh-public, else this host's
// address. An administrator can override it in the store.
func (m *Manager) publicAddress() string {
	if m.cfg.Flags.Public != "" {
		return m.cfg.Flags.Public
	}
	if host, _, err := net.SplitHostPort(m.cfg.MeshPublic); err == nil {
		return net.JoinHostPort(host, strconv.Itoa(int(m.devicePort)))
	}
	return netip.AddrPortFrom(m.mesh.Addrs().Default, m.devicePort).String()
}

// PublicIsGiven reports whether an administrator has set this gateway's public address, by flag or in the store.
func (m *Manager) PublicIsGiven() bool {
	return m.cfg.Flags.Public != "" || m.Self().Public != m.publicAddress()
}

// sharedAddresses is the carrier-grade NAT range (RFC 6598), which clouds and container networks also use.
var sharedAddresses = netip.MustParsePrefix("100.64.0.0/10")

// PrivateEndpoint returns the endpoint for devices if it was detected automatically and is a private address. Otherwise it
// returns "".
func (m *Manager) PrivateEndpoint() string {
	public := m.Self().Public
	at, err := netip.ParseAddrPort(public)
	if err != nil || m.cfg.Flags.Public != "" || m.cfg.MeshPublic != "" || public != m.publicAddress() ||
		!at.Addr().IsPrivate() && !sharedAddresses.Contains(at.Addr()) {
		return ""
	}
	return public
}

// CheckAddress checks whether the gateway has a usable address to advertise. It does no I/O.
func (m *Manager) CheckAddress() api.Check {
	own := m.mesh.Addrs()
	c := api.Check{Name: api.AddressCheck, Result: api.Warn, Hint: "bring the host's network up; the gateway detects the new address automatically"}
	switch at := own.Local.Addr(); {
	case own.Missing && own.Fixed:
		c.Text = fmt.Sprintf("this host no longer has %s, the address of --mesh", at)
		c.Hint = fmt.Sprintf("restore the address, or restart with --mesh :%d to use the host's current address", own.Local.Port())
	case own.Missing:
		c.Text = "this host has no address that other machines can reach"
	case m.meshPublic.Load().failed:
		c.Text = fmt.Sprintf("--mesh-public %s resolves to no usable address; advertising %s", m.cfg.MeshPublic, m.mesh.Addr())
		c.Hint = "check that name and this host's resolver; the gateway keeps retrying"
	case at.IsLinkLocalUnicast() && !own.Fixed:
		c.Text = fmt.Sprintf("this host has only the link-local address %s, which nobody beyond its LAN can reach", at)
	default:
		c.Result, c.Text, c.Hint = api.OK, "this host has "+at.String(), ""
	}
	return c
}

// lookup is the result of resolving Config.MeshPublic.
type lookup struct {
	addr   netip.AddrPort // the last usable answer; zero: none
	failed bool           // the last lookup failed
}

// MeshPublic returns the resolved address of Config.MeshPublic, or zero if there is none. It implements [mesh.Config.Advertise].
func (m *Manager) MeshPublic() netip.AddrPort { return m.meshPublic.Load().addr }

// resolveMeshPublic resolves Config.MeshPublic. It keeps the current address if the answer contains that address or no usable
// address.
func (m *Manager) resolveMeshPublic(ctx context.Context) {
	if m.cfg.MeshPublic == "" {
		return
	}
	addrs, err := resolve(ctx, m.cfg.MeshPublic)
	addrs = slices.DeleteFunc(addrs, func(a netip.AddrPort) bool { return !a.Addr().IsGlobalUnicast() })
	now := lookup{m.MeshPublic(), err != nil || len(addrs) == 0}
	if !now.failed && !slices.Contains(addrs, now.addr) {
		now.addr = slices.MinFunc(addrs, netip.AddrPort.Compare) // prefer IPv4, which port forwards use
	}
	m.meshPublic.Store(&now)
	loop.Wake(m.addressChanged)
}

// watchMeshPublic resolves the name in Config.MeshPublic periodically, because routers with a port forward often have a dynamic
// address.
func (m *Manager) watchMeshPublic(ctx context.Context) error {
	if _, err := netip.ParseAddrPort(m.cfg.MeshPublic); err == nil || m.cfg.MeshPublic == "" {
		return nil
	}
	for {
		pause := resolveInterval
		if m.meshPublic.Load().failed {
			pause = resolveRetry
		}
		if loop.Sleep(ctx, pause) != nil {
			return nil
		}
		m.resolveMeshPublic(ctx)
	}
}
