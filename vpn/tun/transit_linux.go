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

// Transit traffic is traffic that the host forwards between two interfaces that are not gateway tunnels. The kernel cannot
// enable forwarding for the tunnel alone, so a gateway that has enabled forwarding drops transit traffic in its nft table.

// interfaceGroup is the link group of all gateway interfaces. One gateway's rules use it to let other gateways' packets pass.
const interfaceGroup = 0x676d

// hostLinks describes the host's interfaces, as input for the nft rules.
type hostLinks struct {
	bridges   []string
	guests    []guest
	addresses map[string][]netip.Addr // global unicast, by the name of the interface
}

// guest is a guest bridge: a bridge to containers or virtual machines that is up and has an address of the given family.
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

// isolatedGuests returns the guest bridges whose address family the host does not forward. They must stay isolated.
func isolatedGuests() ([]guest, error) {
	h, err := readHostLinks()
	for _, f := range ipFamilies {
		if f.forwarded() {
			h.guests = slices.DeleteFunc(h.guests, func(g guest) bool { return g.Family == f.name })
		}
	}
	return h.guests, err
}

// linksWithout returns the host's interfaces, omitting the isolated guest bridges.
func linksWithout(isolated []guest) (hostLinks, error) {
	h, err := readHostLinks()
	h.guests = slices.DeleteFunc(h.guests, func(g guest) bool { return slices.Contains(isolated, g) })
	return h, err
}

// guestsOf returns the names of the guest bridges of a family.
func (h hostLinks) guestsOf(f ipFamily) (names []string) {
	for _, g := range h.guests {
		if g.Family == f.name {
			names = append(names, g.Name)
		}
	}
	return names
}

// forwarded reports whether forwarding is enabled on the host for this family.
func (f ipFamily) forwarded() bool {
	value, err := readSysctl(f.master)
	return err == nil && value != "0"
}

// switchedOn reports whether the changes enable forwarding for this family.
func (f ipFamily) switchedOn(changes []sysctlChange) bool {
	return slices.ContainsFunc(changes, func(c sysctlChange) bool { return c.Key == f.master })
}

// routers returns the interfaces that had per-interface forwarding enabled before the changes.
func (f ipFamily) routers(changes []sysctlChange) (names []string) {
	for _, c := range changes {
		rest, ok := strings.CutPrefix(c.Key, f.conf())
		name, setting, _ := strings.Cut(rest, "/")
		// In IPv6, the per-interface "forwarding" setting does not enable forwarding.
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

// transitRules returns the rules that drop transit traffic, except traffic that the host forwarded before the changes and
// traffic of guest bridges.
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
		// libvirt supports routed networks and firewalls its other networks itself. Docker does not if forwarding was on when it
		// started.
		l.add("transit", "to virtual machines", f.any(), oifname.in(libvirt), accept)
		l.add("transit", "forwarded ports", f.any(), ctDNAT, accept)
		// With br_netfilter, bridged frames pass the forward hook too.
		l.add("transit", "bridged", f.any(), withinOneOf(h.bridges), accept)
		l.add("transit", "not a router", f.any(), counter, drop)
		if f.switchedOn(changes) {
			l[len(l)-1].comment = f.switchedOnComment(boot)
		}
	}
	return l
}

// guestRules returns the rules that let containers and virtual machines reach the gateway's tunnel addresses, like local
// programs.
func guestRules(h hostLinks) (l ruleList) {
	for _, f := range ipFamilies {
		l.add("inner", "from guests", f.any(), iifname.in(h.guestsOf(f)), returnToCaller)
	}
	return l
}

// switchedOnComment returns the rule comment that records that a gateway enabled forwarding. It includes the boot ID, because a
// saved ruleset may restore the rule after a reboot, on a host that forwards for other reasons.
func (f ipFamily) switchedOnComment(boot string) string {
	return fmt.Sprintf("gatemesh switched %s forwarding on in boot %.4x", f.name, sha256.Sum256([]byte(boot)))
}

// switchedOnByGateways returns the forwarding settings that any gateway has enabled, according to the gateways' nft tables. This
// covers a killed gateway whose record is missing or in another directory.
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

// switchOff reverts the changes, except for a family that guest bridges now depend on: their manager (such as Docker) found
// forwarding enabled and would not enable it again. It returns the changes it kept.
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
