package kernel

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/gaissmai/bart"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"gatemesh/internal/loop"
)

// SetPrefixes replaces Config.Addresses, Masquerade and Outside, and applies them to the host. Connections of unchanged prefixes
// survive. If applying fails, the new values remain the desired state. After Close the error wraps os.ErrClosed.
func (t *Dataplane) SetPrefixes(addresses, masquerade []netip.Prefix, outside ...netip.Prefix) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	c := t.want
	c.Addresses, c.Masquerade, c.Outside = slices.Clone(addresses), slices.Clone(masquerade), slices.Clone(outside)
	c, err := c.withDefaults()
	if err == nil {
		t.want = c
		_, err = t.reconcile()
		loop.Wake(t.changed) // Watch tries again after a failure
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
	defer loop.Wake(t.changed) // Watch retries after a failure, and rechecks the firewall
	if _, err := t.reconcile(); err != nil {
		return fmt.Errorf("set networks of TUN: %w", err)
	}
	return nil
}

// reconcile makes the host match t.want, writing only what differs, and returns the names of the parts it changed. It continues
// after a failed part and returns the first error. t.mu must be held.
func (t *Dataplane) reconcile() (changed []string, err error) {
	if t.closed {
		return nil, os.ErrClosed
	}
	for _, part := range []struct {
		name   string
		ensure func(Config) (changed bool, err error)
	}{
		{"interface", t.ensureLink},
		{"addresses", t.ensureAddresses},
		{"bypass", t.ensureBypass}, // must run before a branch is routed into the tunnel
		{"routes", t.ensureRoutes},
		{"nft table", t.ensureTable},
		{"forwarding", t.ensureForwarding},
		{"firewall rules", t.ensureFirewall},
	} {
		did, failure := part.ensure(t.effectiveConfig()) // recomputed per part: restoring the MTU re-enables IPv6
		if did && failure == nil {
			changed = append(changed, part.name)
		}
		err = cmp.Or(err, failure)
	}
	return changed, err
}

// effectiveConfig returns t.want, without IPv6 if the administrator has disabled it on the host.
func (t *Dataplane) effectiveConfig() Config {
	if ipv6Enabled(t.want.Name) {
		return t.want
	}
	return t.want.withoutIPv6()
}

// ensureLink keeps the interface up, with the right MTU and group. It disables the IPv6 link-local address, because no host
// would receive the solicitations sent from that address.
func (t *Dataplane) ensureLink(c Config) (changed bool, err error) {
	link, err := netlink.LinkByIndex(t.link.Attrs().Index)
	if err != nil {
		return false, fmt.Errorf("find interface %s: %w", c.Name, err)
	}
	if is := link.Attrs(); is.MTU == c.MTU && is.Group == interfaceGroup && is.Flags&net.FlagUp != 0 {
		return false, nil
	}
	if link.Attrs().MTU < 1280 { // the kernel has disabled IPv6 and would re-enable it with a link-local address
		if err := t.setDown(); err != nil {
			return false, err
		}
	}
	if err := netlink.LinkSetMTU(link, c.MTU); err != nil {
		return false, fmt.Errorf("set MTU of %s: %w", c.Name, err)
	}
	if err := netlink.LinkSetGroup(link, interfaceGroup); err != nil {
		return false, fmt.Errorf("set group of %s: %w", c.Name, err)
	}
	_ = writeSysctl("net/ipv6/conf/"+c.Name+"/addr_gen_mode", "1") // fails without IPv6 and in some containers; harmless
	if err := netlink.LinkSetUp(link); err != nil {
		return false, fmt.Errorf("set %s up: %w", c.Name, err)
	}
	return true, nil
}

// ensureAddresses adds the configured addresses and removes addresses that are no longer configured. It keeps addresses that
// other programs added.
func (t *Dataplane) ensureAddresses(c Config) (changed bool, err error) {
	for _, p := range t.addresses {
		if slices.Contains(t.want.Addresses, p) {
			continue
		}
		err := netlink.AddrDel(t.link, &netlink.Addr{IPNet: ipNet(p)})
		if err != nil && !errors.Is(err, unix.EADDRNOTAVAIL) {
			return false, fmt.Errorf("remove address %s from %s: %w", p, c.Name, err)
		}
	}
	t.addresses = c.Addresses
	have, err := dumpAll(func() ([]netlink.Addr, error) { return netlink.AddrList(t.link, netlink.FAMILY_ALL) })
	if err != nil {
		return false, fmt.Errorf("list addresses of %s: %w", c.Name, err)
	}
	for _, p := range c.Addresses {
		if slices.ContainsFunc(have, func(a netlink.Addr) bool { return isPrefix(a.IPNet, p) }) {
			continue
		}
		a := &netlink.Addr{IPNet: ipNet(p), Flags: unix.IFA_F_NOPREFIXROUTE} // the prefix route would cover c.Outside
		if p.Addr().Is6() {
			a.Flags = unix.IFA_F_NODAD
		}
		if err := netlink.AddrAdd(t.link, a); err != nil {
			return false, fmt.Errorf("add address %s to %s: %w", p, c.Name, err)
		}
		changed = true
	}
	return changed, nil
}

// ensureRoutes routes the pools and c.Masquerade, minus c.Outside, to the interface. The routes imitate the kernel's own prefix
// routes, so that the kernel deletes them together with the interface's address.
func (t *Dataplane) ensureRoutes(c Config) (changed bool, err error) {
	have, err := dumpAll(func() ([]netlink.Route, error) { return netlink.RouteList(t.link, netlink.FAMILY_ALL) })
	if err != nil {
		return false, fmt.Errorf("list routes of %s: %w", c.Name, err)
	}
	want := c.routes()
	var stale []netlink.Route
	for _, r := range have {
		isSource := func(p netip.Prefix) bool { return r.Src.Equal(p.Addr().AsSlice()) }
		dst, _ := prefixOf(r.Dst)
		if _, ok := want[dst]; ok {
			delete(want, dst)
		} else if _, was := t.routes[dst]; was || (r.Protocol == unix.RTPROT_KERNEL && slices.ContainsFunc(c.Addresses, isSource)) {
			stale = append(stale, r)
		}
	}
	t.routes = c.routes()
	for dst, source := range want { // add before deleting stale routes, so that there is no gap
		failure := t.addRoute(dst, source)
		if errors.Is(failure, errReplaced) && withinAny(dst.Addr(), c.Networks.Branches) {
			continue // the host's own route wins over a branch; do not fail the whole setup
		}
		changed, err = true, cmp.Or(err, failure)
	}
	for _, r := range stale {
		if failure := netlink.RouteDel(&r); failure != nil && !errors.Is(failure, unix.ESRCH) {
			err = cmp.Or(err, fmt.Errorf("remove route %s from %s: %w", r.Dst, c.Name, failure))
		}
	}
	return changed, err
}

// routes returns the destinations that are routed to the interface. Each maps to the source address that the gateway uses for
// that destination, or to the zero Addr if there is no such address.
func (c Config) routes() map[netip.Prefix]netip.Addr {
	all := map[netip.Prefix]netip.Addr{}
	for _, p := range slices.Concat(c.Networks.tunnelled(), c.Masquerade) {
		var source netip.Addr // use our tunnel address: the host's default source is not in a device's allowed IPs
		if i := slices.IndexFunc(c.Addresses, func(a netip.Prefix) bool { return a.Addr().Is4() == p.Addr().Is4() }); i >= 0 {
			source = c.Addresses[i].Addr()
		}
		for _, dst := range subtract(p.Masked(), c.Outside) {
			all[dst] = source
		}
	}
	for _, p := range c.Addresses {
		if p.IsSingleIP() {
			continue
		}
		for _, dst := range subtract(p.Masked(), c.Outside) {
			all[dst] = p.Addr()
		}
	}
	return all
}

var errReplaced = errors.New("has replaced")

func (t *Dataplane) addRoute(dst netip.Prefix, source netip.Addr) error {
	r := &netlink.Route{LinkIndex: t.link.Attrs().Index, Dst: ipNet(dst), Protocol: unix.RTPROT_KERNEL}
	if dst.Addr().Is4() {
		r.Scope, r.Src = netlink.SCOPE_LINK, source.AsSlice()
	} else {
		r.Priority = 256 // IP6_RT_PRIO_ADDRCONF
	}
	if err := netlink.RouteAdd(r); errors.Is(err, unix.EEXIST) {
		return fmt.Errorf("another route to %s %w the route of %s", dst, errReplaced, t.want.Name)
	} else if err != nil {
		return fmt.Errorf("add route %s to %s: %w", dst, t.want.Name, err)
	}
	return nil
}

// plan returns the sysctl changes that enable forwarding, and a list of changes to undo later. The undo list includes settings that
// other gateways enabled. It never includes a setting that the host itself had enabled at Open, even if that setting is off right
// now. A firewall script may have disabled forwarding only briefly.
func (t *Dataplane) plan(c Config) (forwarding, error) {
	plan, err := planForwarding(c)
	if err != nil {
		return plan, err
	}
	others, err := switchedOnByGateways(t.boot)
	plan.undo = slices.DeleteFunc(mergeChanges(plan.undo, others), func(c sysctlChange) bool { return slices.Contains(t.routing, c.Key) })
	return plan, err
}

// ensureTable writes the nft table, and only then queues the sysctl changes for ensureForwarding. If the table cannot be maintained,
// ensureTable disables forwarding. Without the table's rules, the host would forward anybody's packets.
func (t *Dataplane) ensureTable(c Config) (changed bool, err error) {
	t.switches, t.guarded = nil, false
	plan, err := t.plan(c)
	if err != nil {
		return false, err
	}
	if all := mergeChanges(t.changes, plan.undo); len(all) > len(t.changes) {
		t.changes = all
		if err := t.recordAgain(); err != nil { // a full disk must not lock devices out
			c.Log.Warn("cannot record the changes to the host: if this gateway is killed, forwarding stays on", "error", err)
		}
	}
	links, err := linksWithout(t.isolated)
	if err != nil {
		return false, err
	}
	rules := slices.Concat(transitRules(c.Forwarding, t.changes, links, t.boot), guestRules(links), otherExitRules(c.Networks, links), tunnelRules(c))
	if !c.noLabels {
		rules = append(replyRules(), rules...)
	}
	if t.limited {
		rules = append(rules, flowRules(c, hostFlowLimits())...)
	}
	damaged, err := t.nat.ensure(c, rules)
	if damaged && (err != nil || t.faulty) && c.Forwarding != ForwardAll {
		_, failure := switchOff(t.changes, links)
		return true, cmp.Or(err, failure)
	}
	if err == nil {
		t.switches, t.guarded = plan.set, true
	}
	return damaged, err
}

// ensureForwarding enables forwarding for the host, and for the interface, which has its own IPv4 setting.
func (t *Dataplane) ensureForwarding(c Config) (changed bool, err error) {
	if !t.guarded {
		return false, nil
	}
	own := "net/ipv4/conf/" + c.Name + "/forwarding"
	if value, _ := readSysctl(own); value == "0" && c.family(netip.Addr.Is4) {
		t.switches = append(t.switches, sysctlChange{own, "0", "1"})
	}
	return len(t.switches) > 0, applyChanges(t.switches)
}

// recordAgain records t.changes when they have grown after Open. It waits only briefly for the namespace lock, because waiting
// delays device traffic.
func (t *Dataplane) recordAgain() error {
	ns, err := lockNamespace(250 * time.Millisecond)
	if err != nil {
		return err
	}
	defer ns.unlock()
	gateways, err := gatewayLinks()
	if err != nil {
		return err
	}
	return t.recordChanges(ns, gateways, t.changes)
}

func ipNet(p netip.Prefix) *net.IPNet {
	return &net.IPNet{IP: p.Addr().AsSlice(), Mask: net.CIDRMask(p.Bits(), p.Addr().BitLen())}
}

func isPrefix(n *net.IPNet, p netip.Prefix) bool {
	q, ok := prefixOf(n)
	return ok && q == p
}

const (
	settleTime    = 30 * time.Millisecond  // debounce delay: host changes come in bursts
	maxCheckPause = 400 * time.Millisecond // maximum pause after a slow check
	retryPause    = 150 * time.Millisecond // pause after a failed attempt
	faultPause    = 2 * time.Second        // pause between attempts during a fault
	failureLimit  = 3                      // consecutive failures that count as a fault
	streakLimit   = 6                      // consecutive repairs of one part that count as a fault
	streakGap     = 1500 * time.Millisecond
)

// subscribe signals t.changed on netlink notifications about interfaces, addresses, routes, rules, forwarding or nftables. The
// messages only trigger a check, so losing one to an overflow is harmless.
func (t *Dataplane) subscribe() error {
	for protocol, groups := range map[int][]int{
		unix.NETLINK_NETFILTER: {unix.NFNLGRP_NFTABLES},
		unix.NETLINK_ROUTE: {
			unix.RTNLGRP_LINK, unix.RTNLGRP_IPV4_IFADDR, unix.RTNLGRP_IPV4_ROUTE, unix.RTNLGRP_IPV4_NETCONF,
			unix.RTNLGRP_IPV6_IFINFO, unix.RTNLGRP_IPV6_IFADDR, unix.RTNLGRP_IPV6_ROUTE, unix.RTNLGRP_IPV6_NETCONF,
			unix.RTNLGRP_IPV4_RULE, unix.RTNLGRP_IPV6_RULE,
		},
	} {
		fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, protocol)
		if err != nil {
			return fmt.Errorf("watch host: %w", err)
		}
		socket, address := os.NewFile(uintptr(fd), "netlink"), new(unix.SockaddrNetlink)
		t.sockets = append(t.sockets, socket)
		for _, g := range groups {
			address.Groups |= 1 << (g - 1)
		}
		if err := unix.Bind(fd, address); err != nil {
			return fmt.Errorf("watch host: %w", err)
		}
		t.g.Go(func() error { t.listen(socket); return nil })
	}
	return nil
}

func (t *Dataplane) listen(socket *os.File) {
	var start [unix.NLMSG_HDRLEN + unix.SizeofIfAddrmsg]byte
	for {
		if _, err := socket.Read(start[:]); errors.Is(err, os.ErrClosed) {
			return
		} else if err != nil { // an overflow
			time.Sleep(settleTime)
		} else if isRenewal(start[:]) {
			continue
		}
		loop.Wake(t.changed)
	}
}

// isRenewal reports whether a netlink message announces an address with the "deprecated" flag. Such messages are ignored, because
// renewing a virtual address causes several of them per second. Ignoring them hides no new address, because the route of a new
// address triggers a separate message.
func isRenewal(message []byte) bool {
	const kind, flags = 4, unix.NLMSG_HDRLEN + 2 // offsets of nlmsg_type and ifa_flags
	return binary.NativeEndian.Uint16(message[kind:]) == unix.RTM_NEWADDR && message[flags]&unix.IFA_F_DEPRECATED != 0
}

// Watch repairs the host setup when other programs change it, until ctx is done. It sleeps until the kernel reports a change,
// and calls report after each check. It must run in the same network namespace as Open, and not concurrently with itself.
func (t *Dataplane) Watch(ctx context.Context, report func(Status)) {
	var r repairs
	for {
		pause, ok := t.checkHost(&r)
		if !ok {
			return
		}
		report(t.Status())
		if r.failures > 0 || r.fault != nil {
			loop.Wake(t.changed)
		}
		next := time.Now().Add(pause)
		if !loop.Wait(ctx, t.changed, nil) {
			return
		}
		if loop.Sleep(ctx, max(settleTime, time.Until(next))) != nil {
			return
		}
	}
}

// checkHost repairs the setup and returns the minimum pause before the next check. ok is false after Close.
func (t *Dataplane) checkHost(r *repairs) (pause time.Duration, ok bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.closed {
		return 0, false
	}
	begin := time.Now()
	changed, err := t.reconcile()
	if err == nil && t.Status().IPv6Disabled && ipv6Enabled(t.want.Name) {
		changed = nil // IPv6 was just enabled, so this is not a repair
	}
	pause, shouldLog := r.add(begin, changed, err)
	t.faulty = r.fault != nil
	if shouldLog {
		t.want.Log.Warn("another program changed the host's network configuration; the gateway has restored it", "parts", strings.Join(changed, ", "))
	}
	t.updateStatus(r.fault)
	if len(changed) == 0 {
		pause = max(pause, min(5*time.Since(begin), maxCheckPause))
	}
	return pause, true
}

// repairs tracks attempts to repair the host setup and detects faults. A fault means that the kernel keeps rejecting the
// repairs, or that another program keeps undoing them.
type repairs struct {
	fault    error
	failures int // number of consecutive failed attempts
	parts    map[string]repair
}

type repair struct {
	last, logged time.Time
	streak       int // consecutive repairs; reset by a pause longer than streakGap, except during a fault
}

// add records a result of reconcile. It returns the pause before the next attempt, and whether the caller should log the repair.
// Each part is logged at most once a minute.
func (r *repairs) add(now time.Time, changed []string, err error) (pause time.Duration, shouldLog bool) {
	if r.parts == nil {
		r.parts = make(map[string]repair)
	}
	var contention error
	for _, name := range changed {
		p := r.parts[name]
		if now.Sub(p.last) > streakGap && r.fault == nil {
			p.streak = 0
		}
		if p.streak++; p.streak >= streakLimit {
			contention = fmt.Errorf("another program keeps changing the %s", name)
		}
		if now.Sub(p.logged) >= time.Minute {
			p.logged, shouldLog = now, true
		}
		p.last = now
		r.parts[name] = p
	}
	if r.failures++; err == nil {
		r.failures = 0
	} else if r.failures < failureLimit && cmp.Or(r.fault, contention) == nil {
		return retryPause, shouldLog
	}
	if r.fault = cmp.Or(contention, err); r.fault != nil {
		return faultPause, shouldLog
	}
	return 0, shouldLog
}

// Status returns the state of the host at the last check by Open or Watch. It does not block.
func (t *Dataplane) Status() Status { return *t.host.Load() }

// updateStatus recomputes the state that Status and Refuses report.
func (t *Dataplane) updateStatus(fault error) {
	c := t.effectiveConfig()
	h := Status{Interface: c.Name, Fault: fault, BypassErr: t.bypassErr, IPv6Disabled: !ipv6Enabled(c.Name), OpenFirewall: c.OpenFirewall}
	h.RuleTexts = t.nat.written.texts()
	for _, f := range ipFamilies {
		if c.Forwarding.restricts(f, t.changes) {
			h.TunnelOnly = append(h.TunnelOnly, strings.Replace(f.name, "ip", "IP", 1))
		}
	}
	tracked, untracked := c.sources()
	if h.Blocking, h.FirewallErr = BlockingChains(c.Name, tracked); h.FirewallErr == nil && len(untracked) > 0 {
		h.Stateful, h.FirewallErr = blockingChains(c.Name, untracked, true)
	}
	if len(h.Blocking) > 0 { // on error the per-family lists stay empty
		is4 := func(p netip.Prefix) bool { return p.Addr().Is4() }
		is6 := func(p netip.Prefix) bool { return p.Addr().Is6() }
		h.Blocking4, _ = BlockingChains(c.Name, slices.DeleteFunc(slices.Clone(tracked), is6))
		h.Blocking6, _ = BlockingChains(c.Name, slices.DeleteFunc(slices.Clone(tracked), is4))
	}
	h.FirewallErr = cmp.Or(h.FirewallErr, t.notOpened)
	routes := routes6()
	h.NoIPv6Route = routes != nil
	t.routes6.Store(routes)
	t.host.Store(&h)
}

// internet6 is the global unicast space (RFC 4291 section 2.4).
var internet6 = netip.MustParsePrefix("2000::/3")

// routes6 returns the IPv6 destinations of all routing tables, or nil if they cover the internet or cannot be read.
func routes6() *bart.Lite {
	routes, err := allRoutes(netlink.FAMILY_V6)
	if err != nil {
		return nil
	}
	var routed bart.Lite
	for _, r := range routes {
		if r.Type != unix.RTN_UNICAST && r.Type != unix.RTN_LOCAL {
			continue
		}
		dst, ok := prefixOf(r.Dst)
		if !ok || (dst.Bits() <= internet6.Bits() && dst.Overlaps(internet6)) {
			return nil
		}
		routed.Insert(dst)
	}
	return &routed
}

// Refuses reports whether the host cannot forward the packet, which must be valid IPv6. The kernel does not report this
// reliably. If IPv6 is disabled, it drops the packet silently. If there is no route, it sends ICMP errors for only the first few
// packets of a burst.
func (t *Dataplane) Refuses(packet []byte) bool {
	dst, routed := netip.AddrFrom16([16]byte(packet[24:])), t.routes6.Load()
	return t.host.Load().IPv6Disabled || (routed != nil && internet6.Contains(dst) && !routed.Contains(dst))
}
