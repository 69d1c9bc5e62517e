package tun

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/gaissmai/bart"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"gatemesh/node/loop"
)

const (
	settleTime   = 30 * time.Millisecond  // from a change of the host to the look at it: changes come in bursts
	restLimit    = 400 * time.Millisecond // between looks that take long, at a host that changes all the time
	retryPause   = 150 * time.Millisecond // after a failure
	faultPause   = 2 * time.Second        // between attempts during a fault
	failureLimit = 3                      // failures in a row that are a fault
	fightLimit   = 6                      // times in a row that one part is put back, which are a fault
	fightGap     = 1500 * time.Millisecond
)

// subscribe has the kernel signal t.changed when interfaces, addresses, routes, rules, forwarding or nftables change. The
// messages only wake it, so one that is lost to an overflow does no harm.
func (t *Kernel) subscribe() error {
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

func (t *Kernel) listen(socket *os.File) {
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

// isRenewal reports whether a message is about a deprecated address that was set, as a virtual address is several times
// a second. If the address is new, its route causes another message.
func isRenewal(message []byte) bool {
	const kind, flags = 4, unix.NLMSG_HDRLEN + 2 // offsets of nlmsg_type and ifa_flags
	return binary.NativeEndian.Uint16(message[kind:]) == unix.RTM_NEWADDR && message[flags]&unix.IFA_F_DEPRECATED != 0
}

// Watch puts back what other programs take away of the set-up, until ctx ends. It sleeps until the kernel tells of a
// change, and calls report after each look at the host. It must run in the network namespace of Open, once at a time.
func (t *Kernel) Watch(ctx context.Context, report func(Host)) {
	var r repairs
	for {
		pause, ok := t.look(&r)
		if !ok {
			return
		}
		report(t.Host())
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

// look repairs the set-up and returns the least pause before the next look; false after Close.
func (t *Kernel) look(r *repairs) (pause time.Duration, ok bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.closed {
		return 0, false
	}
	begin := time.Now()
	changed, err := t.reconcile()
	if err == nil && t.Host().IPv6Disabled && ipv6Enabled(t.want.Name) {
		changed = nil // added, not put back
	}
	pause, news := r.add(begin, changed, err)
	t.faulty = r.fault != nil
	if news {
		t.want.Log.Warn("another program changed the host's set-up; restored", "parts", strings.Join(changed, ", "))
	}
	t.survey(r.fault)
	if len(changed) == 0 {
		pause = max(pause, min(5*time.Since(begin), restLimit))
	}
	return pause, true
}

// repairs decides when putting the set-up back has failed: the host refuses, or another program undoes it each time.
type repairs struct {
	fault    error
	failures int // in a row
	parts    map[string]repair
}

type repair struct {
	last, logged time.Time
	streak       int // times, each within fightGap of the one before or during a fault
}

// add takes the result of reconcile. It returns the pause before the next, and whether to log: once a minute for a part.
func (r *repairs) add(now time.Time, changed []string, err error) (pause time.Duration, news bool) {
	if r.parts == nil {
		r.parts = make(map[string]repair)
	}
	var fight error
	for _, name := range changed {
		p := r.parts[name]
		if now.Sub(p.last) > fightGap && r.fault == nil {
			p.streak = 0
		}
		if p.streak++; p.streak >= fightLimit {
			fight = fmt.Errorf("another program keeps changing the %s", name)
		}
		if now.Sub(p.logged) >= time.Minute {
			p.logged, news = now, true
		}
		p.last = now
		r.parts[name] = p
	}
	if r.failures++; err == nil {
		r.failures = 0
	} else if r.failures < failureLimit && cmp.Or(r.fault, fight) == nil {
		return retryPause, news
	}
	if r.fault = cmp.Or(fight, err); r.fault != nil {
		return faultPause, news
	}
	return 0, news
}

// Host returns the state of the host when Open or Watch last looked. It does not block.
func (t *Kernel) Host() Host { return *t.host.Load() }

// survey finds out what Host and Refuses tell.
func (t *Kernel) survey(fault error) {
	c := t.possible()
	h := Host{Interface: c.Name, Fault: fault, BypassErr: t.bypassErr, IPv6Disabled: !ipv6Enabled(c.Name), OpenFirewall: c.OpenFirewall}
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
	if len(h.Blocking) > 0 { // after an error, no chain is blamed for a lost probe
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

// routes6 returns the IPv6 destinations to which any routing table leads; nil if that is all the internet, or not known.
func routes6() *bart.Lite {
	routes, err := allRoutes(netlink.FAMILY_V6)
	if err != nil {
		return nil
	}
	routed := new(bart.Lite)
	for _, r := range routes {
		if r.Type != unix.RTN_UNICAST && r.Type != unix.RTN_LOCAL {
			continue
		}
		dst, ok := prefixOf(r.Dst)
		if !ok || dst.Bits() <= internet6.Bits() && dst.Overlaps(internet6) {
			return nil
		}
		routed.Insert(dst)
	}
	return routed
}

// Refuses reports whether the host cannot carry a valid IPv6 packet. With IPv6 disabled the kernel would drop it in
// silence; without a route it would answer only the first few of a burst.
func (t *Kernel) Refuses(packet []byte) bool {
	dst, routed := netip.AddrFrom16([16]byte(packet[24:])), t.routes6.Load()
	return t.host.Load().IPv6Disabled || routed != nil && internet6.Contains(dst) && !routed.Contains(dst)
}
