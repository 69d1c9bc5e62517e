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
	settleTime    = 30 * time.Millisecond  // debounce delay: host changes come in bursts
	maxCheckPause = 400 * time.Millisecond // cap on the pause after a slow check
	retryPause    = 150 * time.Millisecond // after a failure
	faultPause    = 2 * time.Second        // between attempts during a fault
	failureLimit  = 3                      // consecutive failures that count as a fault
	streakLimit   = 6                      // consecutive repairs of one part that count as a fault
	streakGap     = 1500 * time.Millisecond
)

// subscribe signals t.changed on netlink notifications about interfaces, addresses, routes, rules, forwarding or nftables. The
// messages only trigger a check, so losing one to an overflow is harmless.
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

// isRenewal reports whether a message announces a deprecated address. Virtual addresses are renewed like this several times a
// second. If the address is new, its route triggers another message.
func isRenewal(message []byte) bool {
	const kind, flags = 4, unix.NLMSG_HDRLEN + 2 // offsets of nlmsg_type and ifa_flags
	return binary.NativeEndian.Uint16(message[kind:]) == unix.RTM_NEWADDR && message[flags]&unix.IFA_F_DEPRECATED != 0
}

// Watch repairs the host setup when other programs change it, until ctx is done. It sleeps until the kernel reports a change,
// and calls report after each check. It must run in the same network namespace as Open, and not concurrently with itself.
func (t *Kernel) Watch(ctx context.Context, report func(Host)) {
	var r repairs
	for {
		pause, ok := t.checkHost(&r)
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

// checkHost repairs the setup and returns the minimum pause before the next check. ok is false after Close.
func (t *Kernel) checkHost(r *repairs) (pause time.Duration, ok bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.closed {
		return 0, false
	}
	begin := time.Now()
	changed, err := t.reconcile()
	if err == nil && t.Host().IPv6Disabled && ipv6Enabled(t.want.Name) {
		changed = nil // IPv6 was just enabled, so this is not a repair
	}
	pause, shouldLog := r.add(begin, changed, err)
	t.faulty = r.fault != nil
	if shouldLog {
		t.want.Log.Warn("another program changed the host's set-up; restored", "parts", strings.Join(changed, ", "))
	}
	t.updateHost(r.fault)
	if len(changed) == 0 {
		pause = max(pause, min(5*time.Since(begin), maxCheckPause))
	}
	return pause, true
}

// repairs tracks repair attempts and detects a fault: the kernel rejects them, or another program keeps undoing them.
type repairs struct {
	fault    error
	failures int // in a row
	parts    map[string]repair
}

type repair struct {
	last, logged time.Time
	streak       int // consecutive repairs, each within streakGap of the last or during a fault
}

// add records a result of reconcile. It returns the pause before the next attempt, and whether to log (at most once a minute per
// part).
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

// Host returns the state of the host at the last check by Open or Watch. It does not block.
func (t *Kernel) Host() Host { return *t.host.Load() }

// updateHost recomputes the state that Host and Refuses report.
func (t *Kernel) updateHost(fault error) {
	c := t.effectiveConfig()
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

// Refuses reports whether the host cannot forward a valid IPv6 packet. With IPv6 disabled the kernel would drop it silently;
// without a route it would send ICMP errors for only the first few packets of a burst.
func (t *Kernel) Refuses(packet []byte) bool {
	dst, routed := netip.AddrFrom16([16]byte(packet[24:])), t.routes6.Load()
	return t.host.Load().IPv6Disabled || routed != nil && internet6.Contains(dst) && !routed.Contains(dst)
}
