package kernel

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"gatemesh/internal/prefixmap"
	"gatemesh/vpn/host"
	"gatemesh/vpn/host/nft"
	"gatemesh/vpn/tun"
)

// Dataplane is a TUN interface through which the kernel routes device packets:
//
//	device ─► gateway ─► Dataplane ─► routes, nft    ─► other interfaces ─► LAN
//	device ◄─ gateway ◄─ Dataplane ◄─ un-NAT, routes ◄───────────────────── LAN
//
// It computes a plan for the host, which package host applies, repairs and undoes.
type Dataplane struct {
	*tun.Device
	host  *host.Host
	close func() error

	mu   sync.Mutex // guards want, and orders the calls of host.Set
	want Config     // desired state, with the actual interface name

	status  atomic.Pointer[Status]
	routes6 atomic.Pointer[prefixmap.Set] // see func routes6
}

var _ tun.MultiQueue = (*Dataplane)(nil)

// Open creates the interface and sets up addresses, forwarding and NAT, so that devices reach the host's networks. It
// first cleans up after a killed gateway with the same StateDir. It needs CAP_NET_ADMIN and nftables, and works in the
// calling thread's network namespace. It takes tens of milliseconds, or up to 30 s while another gateway in the
// namespace opens or closes.
//
// After an error the host is unchanged, except that with [ForwardAll] forwarding may stay enabled, as after Close. The
// error wraps ErrNoPermission or ErrUnsupported if that is the reason.
func Open(c Config) (*Dataplane, error) {
	c, err := c.withDefaults()
	if err != nil {
		return nil, err
	}
	t, err := open(c)
	if err != nil {
		return nil, explainPermission(err)
	}
	return t, nil
}

func open(c Config) (*Dataplane, error) {
	if err := Available(); err != nil {
		return nil, err
	}
	if err := connectionsTable.Check(); err != nil {
		c.Log.Warn("open connections will not survive a restart of this gateway; the kernel may lack conntrack labels",
			"error", err)
		c.noLabels = true
	}
	if err := checkRules(flowRules(Config{Name: "check"}, flowLimits{1, 1})); err != nil {
		c.Log.Warn("the flows of a device cannot be limited; the kernel may lack nft_connlimit or nft_limit",
			"error", err)
		c.noFlowLimits = true
	}
	device, err := tun.Create(c.Name, c.MTU, c.Log)
	if err != nil {
		return nil, err
	}
	t := &Dataplane{Device: device}
	if c.Name, err = device.Name(); err == nil {
		t.host, err = host.Open(c.hostConfig(), c.plan)
	}
	if err != nil {
		return nil, errors.Join(err, device.Close())
	}
	t.want = c
	t.close = sync.OnceValue(func() error { return errors.Join(t.host.Close(), device.Close()) })
	t.status.Store(new(Status))
	t.updateStatus()
	if c.family(netip.Addr.Is6) && t.Status().IPv6Disabled {
		c.Log.Warn("IPv6 is disabled on this host: devices get IPv4 only", "interface", c.Name)
	}
	return t, nil
}

// SetPrefixes replaces Config.Addresses, Masquerade and Outside, and applies them to the host. Connections of unchanged
// prefixes survive. If applying fails, the new values remain the desired state. After Close the error wraps
// os.ErrClosed.
func (t *Dataplane) SetPrefixes(addresses, masquerade []netip.Prefix, outside ...netip.Prefix) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	c := t.want
	c.Addresses = slices.Clone(addresses)
	c.Masquerade = slices.Clone(masquerade)
	c.Outside = slices.Clone(outside)
	c, err := c.withDefaults()
	if err == nil {
		t.want = c
		err = t.host.Set(c.plan)
	}
	if err != nil {
		return fmt.Errorf("set prefixes of TUN: %w", err)
	}
	return nil
}

// SetNetworks is like SetPrefixes, for Config.Networks. It retains n.
func (t *Dataplane) SetNetworks(n Networks) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.want.Networks = n
	if err := t.host.Set(t.want.plan); err != nil {
		return fmt.Errorf("set networks of TUN: %w", err)
	}
	return nil
}

// Lease shows an address to a routing daemon, by keeping it on the interface for a time. See [host.Host.Lease].
func (t *Dataplane) Lease(a netip.Addr, lifetime time.Duration) error {
	return t.host.Lease(a, lifetime)
}

// Watch repairs the host setup when other programs change it, until ctx is done. It sleeps until the kernel reports a
// change, and calls report after each check. It must run in the same network namespace as Open, and not concurrently
// with itself.
func (t *Dataplane) Watch(ctx context.Context, report func(Status)) {
	t.host.Run(ctx, func() {
		t.updateStatus()
		report(t.Status())
	})
}

// Close removes the interface and the nft table. If no other gateway in this network namespace needs the kernel
// settings, it restores them. Read returns an error afterwards. Close may be called more than once.
//
// If translated connections are open, a small nft table stays, so that they continue after the next Open. [Clean]
// removes it.
//
// If containers or virtual machines now depend on forwarding that a gateway enabled, forwarding stays enabled, along
// with the rules that drop other transit traffic. With [ForwardAll], forwarding stays enabled until [Clean].
//
// The interface goes down immediately. If the namespace lock is not free within 30 s, Close continues without it and
// returns an error. Changes that it cannot undo stay recorded for the next Open to undo.
func (t *Dataplane) Close() error {
	if err := t.close(); err != nil {
		return fmt.Errorf("close TUN: %w", err)
	}
	return nil
}

// Status returns the state of the host at the last check by Open or Watch. It does not block.
func (t *Dataplane) Status() Status { return *t.status.Load() }

// applied returns the effective configuration, and the outcome of applying it.
func (t *Dataplane) applied() (Config, host.Result) {
	t.mu.Lock()
	defer t.mu.Unlock()
	r := t.host.Result()
	return t.want.effective(r.State), r
}

// updateStatus recomputes what Status and Refuses report.
func (t *Dataplane) updateStatus() {
	c, r := t.applied()
	h := Status{
		Interface:     c.Name,
		Fault:         r.Fault,
		BypassErr:     r.Errors[host.PartPolicy],
		IPv6Disabled:  !r.State.HasIPv6(),
		OpenFirewall:  c.OpenFirewall,
		describeTable: r.Table.Describe,
		SharedOn:      holderOf(c.Networks.Shared, r.State.Network),
	}
	if h.BypassErr != nil && t.Status().BypassErr == nil {
		c.Log.Warn("devices that send from a branch's networks may get no answer", "error", h.BypassErr)
	}
	for _, f := range nft.Families {
		if c.Forwarding.restricts(f, r.Changes) {
			h.TunnelOnly = append(h.TunnelOnly, strings.Replace(f.Name, "ip", "IP", 1))
		}
	}
	if len(h.TunnelOnly) > 0 {
		links := linksOf(r.State)
		h.droppedTransit = func() []Transit { return droppedTransit(tableOf(c.Name), links) }
	}
	blocking := func(pools []netip.Prefix, routed bool) ([]string, error) {
		return blockingChains(r.State.Network, c.Name, pools, routed)
	}
	tracked, untracked := c.sources()
	h.Blocking, h.FirewallErr = blocking(tracked, false)
	if h.FirewallErr == nil && len(untracked) > 0 {
		h.Stateful, h.FirewallErr = blocking(untracked, true)
	}
	if len(h.Blocking) > 0 { // on error the per-family lists stay empty
		first := func(pools []netip.Prefix) []netip.Prefix { return pools[:min(len(pools), 1)] }
		h.Blocking4, _ = blocking(first(nft.IPv4.Select(c.Addresses)), false)
		h.Blocking6, _ = blocking(first(nft.IPv6.Select(c.Addresses)), false)
	}
	if h.FirewallErr == nil {
		h.FirewallErr = r.Errors[host.PartFirewall]
	}
	routes := routes6(r.State.Network)
	h.NoIPv6Route = routes != nil
	t.routes6.Store(routes)
	t.status.Store(&h)
}

// BlockingChains returns the host firewall's chains, such as "ip filter FORWARD", that block a pool. A chain blocks a
// pool if it drops all of the pool's TCP connections from the named interface to the host's networks. A chain that may
// accept some of these connections is assumed to be configured on purpose. BlockingChains reads nftables, so it sees
// iptables-nft but not iptables-legacy. It needs CAP_NET_ADMIN.
func BlockingChains(name string, pools []netip.Prefix) (chains []string, err error) {
	n, err := host.ReadLinks()
	if err != nil {
		return nil, err
	}
	return blockingChains(n, name, pools, false)
}

func blockingChains(n host.Network, name string, pools []netip.Prefix, routed bool) ([]string, error) {
	tunnel := nft.Port{Name: name}
	addresses := n.Global()
	// the interfaces by which packets from the tunnel may leave the host; the key is true for IPv4
	uplinks := map[bool][]nft.Port{}
	for index, link := range n.Names() {
		if link == name {
			tunnel.Index = index
		} else if link != "lo" && !guestBridge.MatchString(link) {
			for _, f := range nft.Families {
				if own := f.Select(addresses[index]); len(own) > 0 {
					uplinks[own[0].Addr().Is4()] = append(uplinks[own[0].Addr().Is4()],
						nft.Port{Name: link, Index: index})
				}
			}
		}
	}
	return nft.BlockingChains(tunnel, pools, func(pool netip.Prefix) []nft.Port { return uplinks[pool.Addr().Is4()] },
		routed)
}

// holderOf returns the name of an interface that has the address, or "". It ignores the interfaces of gateways.
func holderOf(a netip.Addr, n host.Network) string {
	addresses := n.Global()
	for _, l := range n.Links {
		isAddress := func(p netip.Prefix) bool { return p.Addr() == a }
		if host.TableOf(l) == "" && slices.ContainsFunc(addresses[l.Attrs().Index], isAddress) {
			return l.Attrs().Name
		}
	}
	return ""
}

// internet6 is the global unicast space (RFC 4291 section 2.4).
var internet6 = netip.MustParsePrefix("2000::/3")

// routes6 returns the IPv6 destinations of the routes, or nil if they cover the internet or are too many to be known.
func routes6(n host.Network) *prefixmap.Set {
	if n.Omitted.IPv6 {
		return nil
	}
	routed := new(prefixmap.Set)
	for _, r := range n.Routes {
		dst := host.PrefixOf(r.Dst)
		if !dst.Addr().Is6() || (r.Type != unix.RTN_UNICAST && r.Type != unix.RTN_LOCAL) {
			continue
		}
		if dst.Bits() <= internet6.Bits() && dst.Overlaps(internet6) {
			return nil
		}
		routed.Insert(dst)
	}
	return routed
}

// Refuses reports whether the host cannot forward the packet, which must be valid IPv6. The kernel does not report this
// reliably. If IPv6 is disabled, it drops the packet silently. If there is no route, it sends ICMP errors for only the
// first few packets of a burst.
func (t *Dataplane) Refuses(packet []byte) bool {
	dst := netip.AddrFrom16([16]byte(packet[24:]))
	routed := t.routes6.Load()
	return t.status.Load().IPv6Disabled || (routed != nil && internet6.Contains(dst) && !routed.Contains(dst))
}

// Available returns the ErrNoPermission or ErrUnsupported error that Open would return, as far as it can tell without
// changing the host.
func Available() error {
	if err := checkPermission(); err != nil {
		return err
	}
	return checkNftables()
}

// Privileged reports whether this process is meant to use the kernel's data plane: it is root, or has CAP_NET_ADMIN.
func Privileged() bool { return os.Geteuid() == 0 || hasNetAdmin() }

func hasNetAdmin() bool {
	header := unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}
	var data [2]unix.CapUserData
	return unix.Capget(&header, &data[0]) == nil && data[0].Effective&(1<<unix.CAP_NET_ADMIN) != 0
}

// checkPermission checks for access to /dev/net/tun and for CAP_NET_ADMIN.
func checkPermission() error {
	f, err := os.OpenFile("/dev/net/tun", os.O_RDWR, 0)
	if errors.Is(err, unix.ENOENT) || errors.Is(err, unix.ENODEV) || errors.Is(err, unix.ENXIO) {
		return fmt.Errorf("%w: %w (kernel module tun not loaded, or device not given to this container)",
			ErrNoPermission, err)
	}
	if err != nil {
		return err
	}
	f.Close()
	if !hasNetAdmin() {
		return fmt.Errorf("%w: process lacks CAP_NET_ADMIN", ErrNoPermission)
	}
	return nil
}

// explainPermission wraps ErrNoPermission around err if the kernel denied an operation. It leaves other permission
// errors, such as those for the state directory, unchanged.
func explainPermission(err error) error {
	var file *fs.PathError
	if errors.As(err, &file) && !strings.HasPrefix(file.Path, "/dev/") && !strings.HasPrefix(file.Path, "/proc/") {
		return err
	}
	refused := errors.Is(err, unix.EPERM) || errors.Is(err, unix.EACCES) || errors.Is(err, unix.EROFS)
	if refused && !errors.Is(err, ErrNoPermission) {
		return fmt.Errorf("%w: %w", ErrNoPermission, err)
	}
	return err
}
