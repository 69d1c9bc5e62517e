package kernel

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/google/nftables"
	"github.com/vishvananda/netlink"
)

const sysctlDir = "/proc/sys/"

// sysctlChange is a change of a kernel setting. Key is the setting's path below /proc/sys. The change is undone only if the
// setting still has the value in the New field. The text form is key=old,new.
type sysctlChange struct{ Key, Old, New string }

// MarshalText implements encoding.TextMarshaler.
func (c sysctlChange) MarshalText() ([]byte, error) {
	return []byte(c.Key + "=" + c.Old + "," + c.New), nil
}

// UnmarshalText implements encoding.TextUnmarshaler. It accepts only keys of net/ipv4 and net/ipv6.
func (c *sysctlChange) UnmarshalText(text []byte) error {
	i := bytes.LastIndexByte(text, '=') // an interface name may contain '='
	if i < 0 || len(text) > 128 {
		return fmt.Errorf("invalid change of a kernel setting %.40q", text)
	}
	key := string(text[:i])
	from, to, comma := strings.Cut(string(text[i+1:]), ",")
	family := strings.HasPrefix(key, "net/ipv4/") || strings.HasPrefix(key, "net/ipv6/")
	if !comma || !family || filepath.Clean(key) != key || !isDigits(from) || !isDigits(to) {
		return fmt.Errorf("invalid change of a kernel setting %.40q", text)
	}
	*c = sysctlChange{key, from, to}
	return nil
}

func isDigits(s string) bool { return s != "" && strings.Trim(s, "0123456789") == "" }

// forwarding is a plan of sysctl changes that enable forwarding.
type forwarding struct {
	set  []sysctlChange // to apply, in this order
	undo []sysctlChange // to revert, in this order
}

// planForwarding returns the plan that enables forwarding for the address families of c.
func planForwarding(c Config) (plan forwarding, err error) {
	for _, f := range ipFamilies {
		if !c.family(f.is) {
			continue
		}
		master, err := readSysctl(f.master)
		if err != nil {
			return plan, fmt.Errorf("read forwarding: %w", err)
		}
		if master != "0" {
			continue
		}
		state, err := readConf(f.conf())
		if err != nil {
			return plan, err
		}
		maps.DeleteFunc(state, func(key, _ string) bool {
			return strings.HasPrefix(key, f.conf()+c.Name+"/") || strings.HasPrefix(key, f.conf()+lockName+"/")
		})
		p := forwardingPlan(f.master, f.conf(), state)
		plan.set = append(plan.set, p.set...)
		plan.undo = append(plan.undo, p.undo...)
	}
	return plan, nil
}

// readConf reads the settings of all interfaces that forwarding affects.
func readConf(conf string) (map[string]string, error) {
	entries, err := os.ReadDir(sysctlDir + conf)
	if err != nil {
		return nil, fmt.Errorf("list interfaces: %w", err)
	}
	state := make(map[string]string)
	for _, e := range entries {
		for _, name := range []string{"forwarding", "force_forwarding", "accept_redirects", "accept_ra"} {
			key := conf + e.Name() + "/" + name
			if value, err := readSysctl(key); err == nil && isDigits(value) { // an interface may vanish meanwhile
				state[key] = value
			}
		}
	}
	return state, nil
}

// forwardingPlan returns the changes that enable forwarding for one IP family, and the changes that undo this. The state map
// holds the current settings in the sysctl directory conf. The plan handles two side effects of the global forwarding setting.
//
// First, the kernel copies the global setting to every interface, and sets IPv4's all/accept_redirects to the opposite value
// (devinet.c inet_forward_change, addrconf.c addrconf_forward_change). The undo list restores the settings that this overwrites.
//
// Second, a host that forwards IPv6 ignores router advertisements and drops the default routes learned from them, unless
// accept_ra is 2. To keep the host online, the plan changes accept_ra from 1 to 2.
func forwardingPlan(master, conf string, state map[string]string) (plan forwarding) {
	plan.undo = []sysctlChange{{master, "0", "1"}}
	for _, key := range slices.Sorted(maps.Keys(state)) {
		iface, name, _ := strings.Cut(strings.TrimPrefix(key, conf), "/")
		value := state[key]
		switch {
		case (name == "forwarding" || name == "force_forwarding") && iface != "all" && value != "0":
			plan.undo = append(plan.undo, sysctlChange{key, value, "0"})
		case name == "accept_redirects" && iface == "all" && conf == "net/ipv4/conf/" && value != "1":
			plan.undo = append(plan.undo, sysctlChange{key, value, "1"})
		case name == "accept_ra" && iface != "all" && iface != "lo" && value == "1" && state[conf+iface+"/forwarding"] == "0":
			plan.set = append(plan.set, sysctlChange{key, "1", "2"})
		}
	}
	plan.undo = append(plan.undo, plan.set...)
	plan.set = append(plan.set, sysctlChange{master, "0", "1"})
	return plan
}

// mergeChanges appends the second list to a copy of the first. It skips a change if the result already has one with the same Key.
func mergeChanges(a, b []sysctlChange) []sysctlChange {
	merged := slices.Clone(a)
	for _, c := range b {
		if !slices.ContainsFunc(merged, func(m sysctlChange) bool { return m.Key == c.Key }) {
			merged = append(merged, c)
		}
	}
	return merged
}

// applyChanges writes the new values. It ignores interfaces that no longer exist.
func applyChanges(changes []sysctlChange) error {
	for _, c := range changes {
		err := writeSysctl(c.Key, c.New)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("switch forwarding on: %w (or set net.ipv4.ip_forward and net.ipv6.conf.all.forwarding to 1 on the host; "+
				"for a container use --sysctl net.ipv4.ip_forward=1 --sysctl net.ipv6.conf.all.forwarding=1)", err)
		}
	}
	return nil
}

// revertChanges restores the old value of each setting that still has the new value. It ignores interfaces that no longer exist.
func revertChanges(changes []sysctlChange) error {
	var errs []error
	for _, c := range changes {
		value, err := readSysctl(c.Key)
		if err == nil && value == c.New {
			err = writeSysctl(c.Key, c.Old)
		}
		if !errors.Is(err, fs.ErrNotExist) {
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}

// ipv6Enabled reports whether the interface may have IPv6 addresses.
func ipv6Enabled(name string) bool {
	disabled, err := readSysctl("net/ipv6/conf/" + name + "/disable_ipv6")
	return err == nil && disabled == "0"
}

func readSysctl(key string) (string, error) {
	b, err := os.ReadFile(sysctlDir + key)
	return strings.TrimSpace(string(b)), err
}

func writeSysctl(key, value string) error {
	f, err := os.OpenFile(sysctlDir+key, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	defer f.Close()
	_, err = f.WriteString(value)
	return err
}

// Transit traffic is traffic that the host forwards between two interfaces that are not gateway tunnels. The kernel cannot
// enable forwarding for the tunnel alone, so a gateway that has enabled forwarding drops transit traffic in its nft table.

// interfaceGroup is the link group of all gateway interfaces. A gateway's nft rules match this group to accept the packets of
// other gateways on the same host.
const interfaceGroup = 0x676d

// hostLinks describes the host's interfaces, as input for the nft rules.
type hostLinks struct {
	bridges   []string
	guests    []guest
	addresses map[string][]netip.Addr // global unicast addresses by interface name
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
		if ok && name != "default" && (setting == "force_forwarding" || (setting == "forwarding" && f.name == "ipv4")) {
			names = append(names, name)
		}
	}
	return names
}

// restricts reports whether the family's transit traffic is dropped.
func (m Forwarding) restricts(f ipFamily, changes []sysctlChange) bool {
	return m == ForwardTunnel || (m == ForwardAuto && f.switchedOn(changes))
}

// transitRules returns the rules that drop transit traffic. They exempt traffic of guest bridges, and traffic that the host
// already forwarded before the sysctl changes.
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
		// Accept all traffic to libvirt's bridges. libvirt's routed networks need this traffic, and libvirt itself protects its
		// other networks. Docker's bridges get no such rule, because Docker does not protect its bridges if forwarding was already
		// on when Docker started.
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

// switchedOnComment returns the nft rule comment that marks forwarding as enabled by a gateway. The comment includes the boot ID, so
// that a mark from an earlier boot is not trusted. A saved ruleset may restore the rule after a reboot, but by then something other
// than a gateway may have enabled forwarding.
func (f ipFamily) switchedOnComment(boot string) string {
	return fmt.Sprintf("gatemesh switched %s forwarding on in boot %.4x", f.name, sha256.Sum256([]byte(boot)))
}

// switchedOnByGateways returns the forwarding settings that any gateway has enabled, according to the gateways' nft tables. It
// finds the changes of a killed gateway even if that gateway's hostRecord is missing or in another directory.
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

// switchOff reverts the sysctl changes and returns those that it left in place. It leaves an IP family's changes in place if
// guest bridges now depend on them. Such bridges would otherwise stay cut off: their manager, such as Docker, found
// forwarding enabled and would not enable it again.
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
