package tun

import (
	"crypto/sha256"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"

	"github.com/google/nftables"
	"github.com/vishvananda/netlink"
)

// Transit traffic is what a host forwards between two interfaces of which neither is a gateway's. The kernel cannot
// forward for the tunnel alone, so where a gateway has switched forwarding on, its table drops transit traffic.

// interfaceGroup is the group of all gateways' interfaces, by which the rules of one gateway let the others' packets pass.
const interfaceGroup = 0x676d

// hostLinks is what the rules need to know of the host's interfaces.
type hostLinks struct {
	bridges   []string
	guests    []guest
	addresses map[string][]netip.Addr // global unicast, by the name of the interface
}

// guest is a bridge to containers or virtual machines that is up and has an address of the family.
type guest struct {
	Name   string `json:"name"`
	Family string `json:"family"`
}

func readHostLinks() (h hostLinks, err error) {
	links, err := dumpAll(netlink.LinkList)
	if err != nil {
		return h, fmt.Errorf("list interfaces: %w", err)
	}
	addresses, err := dumpAll(func() ([]netlink.Addr, error) { return netlink.AddrList(nil, netlink.FAMILY_ALL) })
	if err != nil {
		return h, fmt.Errorf("list addresses: %w", err)
	}
	byIndex := map[int][]netip.Addr{}
	for _, a := range addresses {
		if ip, _ := netip.AddrFromSlice(a.IP); ip.IsGlobalUnicast() {
			byIndex[a.LinkIndex] = append(byIndex[a.LinkIndex], ip.Unmap())
		}
	}
	h.addresses = map[string][]netip.Addr{}
	for _, l := range links {
		link := l.Attrs()
		h.addresses[link.Name] = byIndex[link.Index]
		if l.Type() == "bridge" {
			h.bridges = append(h.bridges, link.Name)
		}
		if link.Flags&net.FlagUp == 0 || !guestBridge.MatchString(link.Name) {
			continue
		}
		for _, f := range ipFamilies {
			if slices.ContainsFunc(byIndex[link.Index], f.is) {
				h.guests = append(h.guests, guest{link.Name, f.name})
			}
		}
	}
	return h, nil
}

// isolatedGuests returns the guests whose family the host does not forward: they are meant to stay without it.
func isolatedGuests() ([]guest, error) {
	h, err := readHostLinks()
	for _, f := range ipFamilies {
		if f.forwarded() {
			h.guests = slices.DeleteFunc(h.guests, func(g guest) bool { return g.Family == f.name })
		}
	}
	return h.guests, err
}

// linksWithout returns the host's links without the isolated guests.
func linksWithout(isolated []guest) (hostLinks, error) {
	h, err := readHostLinks()
	h.guests = slices.DeleteFunc(h.guests, func(g guest) bool { return slices.Contains(isolated, g) })
	return h, err
}

// guestsOf returns the names of the family's guests.
func (h hostLinks) guestsOf(f ipFamily) (names []string) {
	for _, g := range h.guests {
		if g.Family == f.name {
			names = append(names, g.Name)
		}
	}
	return names
}

// forwarded reports whether the host's switch is on.
func (f ipFamily) forwarded() bool {
	value, err := readSysctl(f.master)
	return err == nil && value != "0"
}

// switchedOn reports whether the changes include switching forwarding on.
func (f ipFamily) switchedOn(changes []sysctlChange) bool {
	return slices.ContainsFunc(changes, func(c sysctlChange) bool { return c.Key == f.master })
}

// routers returns the interfaces whose packets the host forwarded by a switch of their own before the changes.
func (f ipFamily) routers(changes []sysctlChange) (names []string) {
	for _, c := range changes {
		rest, ok := strings.CutPrefix(c.Key, f.conf())
		name, setting, _ := strings.Cut(rest, "/")
		// An interface's "forwarding" of IPv6 forwards nothing.
		if ok && name != "default" && (setting == "force_forwarding" || setting == "forwarding" && f.name == "ipv4") {
			names = append(names, name)
		}
	}
	return names
}

// restricts reports whether the family's transit traffic is dropped.
func (m Forwarding) restricts(f ipFamily, changes []sysctlChange) bool {
	return m == ForwardTunnel || m == ForwardAuto && f.switchedOn(changes)
}

// transitRules returns the rules that drop transit traffic, except what the host forwarded before the changes, and what
// its guests need.
func transitRules(mode Forwarding, changes []sysctlChange, h hostLinks, boot string) (l ruleList) {
	for _, f := range ipFamilies {
		if !mode.restricts(f, changes) {
			continue
		}
		guests := h.guestsOf(f)
		libvirt := slices.DeleteFunc(slices.Clone(guests), func(name string) bool { return !strings.HasPrefix(name, "virbr") })
		l.add("forward", "transit", f.any(), betweenOtherLinks, jump("transit"))
		if mode == ForwardAuto {
			l.add("transit", "routed before", f.any(), iifname.in(f.routers(changes)), accept)
		}
		l.add("transit", "from guests", f.any(), iifname.in(guests), accept)
		l.add("transit", "replies to guests", f.any(), oifname.in(guests), ctEstablished, accept)
		// libvirt has routed networks, and closes the others itself. Docker does not if forwarding was on at its start.
		l.add("transit", "to virtual machines", f.any(), oifname.in(libvirt), accept)
		l.add("transit", "forwarded ports", f.any(), ctDNAT, accept)
		// With br_netfilter, frames that a bridge switches pass the forward hook too.
		l.add("transit", "bridged", f.any(), withinOneOf(h.bridges), accept)
		l.add("transit", "not a router", f.any(), counter, drop)
		if f.switchedOn(changes) {
			l[len(l)-1].comment = f.switchedOnComment(boot)
		}
	}
	return l
}

// guestRules returns the rules that let guests reach the gateway's inner addresses, as programs of the host do.
func guestRules(h hostLinks) (l ruleList) {
	for _, f := range ipFamilies {
		l.add("inner", "from guests", f.any(), iifname.in(h.guestsOf(f)), goBack)
	}
	return l
}

// switchedOnComment marks the rule of a gateway that has switched forwarding on. It names the boot, because a saved
// ruleset may bring the rule back on a host that forwards for other reasons.
func (f ipFamily) switchedOnComment(boot string) string {
	return fmt.Sprintf("gatemesh switched %s forwarding on in boot %.4x", f.name, sha256.Sum256([]byte(boot)))
}

// switchedOnByGateways returns the switches that are on because of a gateway, according to the tables of all gateways.
// That includes a killed gateway whose record is in another directory, or lost.
func switchedOnByGateways(boot string) (changes []sysctlChange, err error) {
	s, err := openRuleset()
	if err != nil {
		return nil, err
	}
	defer s.close()
	tables, err := s.conn.ListTablesOfFamily(nftables.TableFamilyINet)
	if err != nil {
		return nil, fmt.Errorf("list nft tables: %w", err)
	}
	tables = slices.DeleteFunc(tables, func(t *nftables.Table) bool { return !isGatewayTable(t) })
	for _, f := range ipFamilies {
		marked := func(r *nftables.Rule) bool { return hasComment(r, f.switchedOnComment(boot)) }
		if f.forwarded() && slices.ContainsFunc(tables, func(t *nftables.Table) bool { return slices.ContainsFunc(s.rules(t, "transit"), marked) }) {
			changes = append(changes, sysctlChange{f.master, "0", "1"})
		}
	}
	return changes, nil
}

// switchOff reverts the changes, except those of a family that guests have come to depend on: their manager found
// forwarding on, and would not switch it on again. It returns the changes that stay.
func switchOff(changes []sysctlChange, h hostLinks) (kept []sysctlChange, err error) {
	var reverted []sysctlChange
	for _, c := range changes {
		if slices.ContainsFunc(h.guests, func(g guest) bool { return strings.HasPrefix(c.Key, "net/"+g.Family+"/") }) {
			kept = append(kept, c)
		} else {
			reverted = append(reverted, c)
		}
	}
	return kept, revertChanges(reverted)
}
