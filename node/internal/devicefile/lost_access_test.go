package devicefile

import (
	"net/netip"
	"reflect"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"gatemesh/cluster/model"
	"gatemesh/internal/testenv/seeded"
	"gatemesh/node/internal/rules"
	"gatemesh/vpn/filter"
)

var (
	someEnds = []string{
		"tag:a", "devices", "internet", "network:office", "tag:b", "any", "group:ops", "printer", "gateways", "network:saas",
		"10.99.0.5", "10.0.0.0/8", "203.0.113.0/24", "10.20.0.0/25", "100.64.0.2/31", "fd09::/64", "set:x", "set:y",
	}
	someSets = []string{
		"10.99.0.5/32 100.64.0.2/31", "10.20.0.0/25 203.0.113.0/24", "10.0.0.0/8 fd09::/64", "10.99.0.5/32", "100.64.0.3/32",
	}
	somePorts    = []string{"", ":tcp/443", ":icmp", ":tcp/400-500,udp/53", ":tcp/444-8443", ":udp", ":tcp/8443"}
	someNetworks = map[string][]string{
		"office": {"10.99.0.0/24", "10.99.0.0/24 routed", "10.99.0.0/25 fd09::/64"},
		"saas":   {"203.0.113.64/26", "10.99.0.128/26"},
	}
	someRoutes = []string{"0.0.0.0/0, ::/0", "0.0.0.0/0", "100.64.0.0/16, 10.99.0.0/24", "100.64.0.1/32, 10.20.0.0/24"}

	// triedHosts has an address of each range that the values above can treat in their own way.
	triedHosts = []string{
		"10.99.0.1", "10.99.0.5", "10.99.0.130", "10.99.0.200", "10.20.0.1", "10.20.0.200", "10.1.1.1", "192.168.1.1",
		"203.0.113.1", "203.0.113.70", "198.51.100.1", "2001:db8::1", "fd09::1", "fd10::1", "100.64.0.1", "192.0.2.1",
	}
	triedPorts = []uint16{22, 53, 400, 443, 444, 501, 8443, 8444}
)

func pick[T any](t *rapid.T, label string, values ...T) T {
	return rapid.SampledFrom(values).Draw(t, label)
}

// editAtRandom makes one change of the given kind.
func editAtRandom(t *rapid.T, c *company, kind string) {
	switch kind {
	case "add rule":
		to := pick(t, "to", someEnds...)
		if to == "fd09::/64" {
			to = "[" + to + "]"
		}
		c.rules = append(c.rules, pick(t, "from", someEnds...)+" "+to+pick(t, "ports", somePorts...))
	case "remove rule":
		if len(c.rules) > 0 {
			i := rapid.IntRange(0, len(c.rules)-1).Draw(t, "rule")
			c.rules = slices.Delete(c.rules, i, i+1)
		}
	case "defaults":
		c.defaults.Devices = pick(t, "between devices", model.Deny, model.Allow)
		c.defaults.Networks = pick(t, "with networks", model.Deny, model.Allow)
	case "network":
		name := pick(t, "network", "office", "saas")
		c.networks[name] = pick(t, "prefixes", someNetworks[name]...)
	case "set":
		c.sets[pick(t, "set", "x", "y")] = pick(t, "members", someSets...)
	case "remove network":
		delete(c.networks, pick(t, "network", "office", "saas"))
	case "tag":
		c.tags[pick(t, "device", deviceNames...)] = pick(t, "tags", "a", "", "b", "a,b")
	case "group":
		c.groups[pick(t, "device", deviceNames...)] = pick(t, "group", "ops", "sales")
	case "branch":
		c.branches["shop"] = pick(t, "branch", "10.20.0.0/24", "")
	case "revoke":
		c.revoked = []string{pick(t, "device", deviceNames...)}
	}
}

func randomCompany(t *rapid.T) company {
	return company{}.with(func(c *company) {
		c.files = map[string]model.DeviceFile{"carl": fileWithRoutes(pick(t, "routes", someRoutes...))}
		for _, kind := range []string{"network", "network", "tag", "tag", "tag", "tag", "group", "group", "branch", "set", "set", "set"} {
			editAtRandom(t, c, kind)
		}
		for range rapid.IntRange(1, 8).Draw(t, "rules") {
			editAtRandom(t, c, "add rule")
		}
		if rapid.IntRange(0, 7).Draw(t, "has defaults") < 7 {
			editAtRandom(t, c, "defaults")
		}
	})
}

// A trial asks the filters of all devices, before and after a change, for each flow of one device.
type trial struct {
	before, after company
	was, is       *rules.Compiled
}

// triedEnd is what a device can do with one address, in one direction.
type triedEnd struct {
	addr          netip.Addr
	inbound       bool
	loses, keeps  bool
	isUnnamedLoss bool // it loses only flows that a default has allowed with an address of which nothing is known
}

func (c company) branchHas(a netip.Addr) bool { return contains(prefixesIn(c.branches["shop"]), a) }

// networkAt returns the name of the narrowest network that has an address, before or after the change.
func (tr trial) networkAt(a netip.Addr) (found string) {
	bits := -1
	for _, c := range []company{tr.before, tr.after} {
		for name, text := range c.networks {
			for _, p := range prefixesIn(text) {
				if p.Contains(a) && p.Bits() >= bits {
					found = name
					bits = p.Bits()
				}
			}
		}
	}
	return found
}

// otherEnds returns the addresses that a device routes, other than its own and those of revoked devices.
func (tr trial) otherEnds(d *model.DeviceRecord) (all []netip.Addr) {
	for _, text := range triedHosts {
		a := netip.MustParseAddr(text)
		if d.Name != "shop" || !(tr.before.branchHas(a) || tr.after.branchHas(a)) {
			all = append(all, a)
		}
	}
	for _, other := range tr.before.devices() {
		if other.Name != d.Name && !slices.Contains(tr.after.revoked, other.Name) {
			all = append(all, other.Addresses...)
		}
	}
	routes, _, _ := model.ParseAllowedIPs(d.File.Issued.AllowedIPs)
	return slices.DeleteFunc(all, func(a netip.Addr) bool { return !contains(routes, a) })
}

func (tr trial) try(d *model.DeviceRecord) (all []triedEnd) {
	own := slices.Clone(d.Addresses)
	for _, text := range triedHosts {
		if a := netip.MustParseAddr(text); d.Name == "shop" && tr.before.branchHas(a) && tr.after.branchHas(a) {
			own = append(own, a)
		}
	}
	for _, other := range tr.otherEnds(d) {
		all = append(all, tr.tryEnd(own, other, false))
		if !tr.was.IsDevice(other) {
			all = append(all, tr.tryEnd(own, other, true))
		}
	}
	return all
}

func (tr trial) tryEnd(own []netip.Addr, other netip.Addr, inbound bool) triedEnd {
	end := triedEnd{addr: other, inbound: inbound, isUnnamedLoss: true}
	isGone := tr.before.branchHas(other) && (!tr.after.branchHas(other) || slices.Contains(tr.after.revoked, "shop"))
	isUnknown := tr.networkAt(other) == "" && (inbound || (tr.after.branchHas(other) && !tr.before.branchHas(other)))
	isGateway := other == testInner || other == testGateway
	for _, from := range own {
		to := other
		if inbound {
			from, to = to, from
		}
		for _, protocol := range []uint8{filter.ICMP, filter.TCP, filter.UDP} {
			for _, port := range triedPorts {
				if from.Is4() != to.Is4() || (isGateway && !inbound && port == 53) {
					continue
				}
				was := tr.was.Grant(from, netip.AddrPortFrom(to, port), protocol)
				is := tr.is.Grant(from, netip.AddrPortFrom(to, port), protocol)
				switch {
				case is == "built in":
				case is != "" && !isGone:
					end.keeps = true
				case was != "":
					end.loses = true
					end.isUnnamedLoss = end.isUnnamedLoss && isUnknown && was == "default"
				}
			}
		}
	}
	return end
}

// nameOf returns the name that a warning must give an address; "" if the name depends on the rule.
func (tr trial) nameOf(a netip.Addr) string {
	if name := tr.networkAt(a); name != "" {
		return "the network " + name
	}
	if a == netip.MustParseAddr("198.51.100.1") || a == netip.MustParseAddr("2001:db8::1") {
		return "the internet"
	}
	return ""
}

// check compares the losses that an impact gives a device with the device's flows.
func (tr trial) check(t *rapid.T, d *model.DeviceRecord, impact Impact) {
	var warned []rules.Loss
	for _, l := range impact.LoseAccess {
		if slices.Contains(l.Names, d.Name) {
			warned = append(warned, l.Ends...)
		}
	}
	tried := tr.try(d)
	for _, end := range tried {
		name := tr.nameOf(end.addr)
		i := slices.IndexFunc(warned, func(l rules.Loss) bool {
			return l.Inbound == end.inbound && (name == "" || l.Name == name)
		})
		if end.loses && !end.isUnnamedLoss && i < 0 {
			t.Fatalf("%s loses flows with %+v, but the warnings are %q", d.Name, end, impact.Warnings())
		}
		if end.keeps && name != "" && i >= 0 && !warned[i].Partial {
			t.Fatalf("%s keeps flows with %+v, but the warnings are %q", d.Name, end, impact.Warnings())
		}
	}
	for _, l := range warned {
		isTrue := func(end triedEnd) bool {
			name := tr.nameOf(end.addr)
			return end.loses && end.inbound == l.Inbound && (name == "" || name == l.Name)
		}
		if !slices.ContainsFunc(tried, isTrue) {
			t.Fatalf("%s loses no flow with %s, but the warnings are %q", d.Name, l.Name, impact.Warnings())
		}
	}
}

// A warning names a device if and only if the filter stops allowing one of the device's flows.
func TestLostAccessAgreesWithFilter(t *testing.T) {
	kinds := rapid.SampledFrom([]string{
		"remove rule", "tag", "network", "defaults", "remove network", "group", "branch", "revoke", "add rule", "set",
	})
	seeded.Check(t, func(t *rapid.T) {
		before := randomCompany(t)
		after := before.with(func(c *company) {
			for _, kind := range rapid.SliceOfN(kinds, 1, 3).Draw(t, "changes") {
				editAtRandom(t, c, kind)
			}
		})
		t.Logf("before: %+v\nafter: %+v", before, after)
		tr := trial{before: before, after: after, was: before.ruleState().Compile(), is: after.ruleState().Compile()}
		impact := before.impactOf(after)
		for _, d := range before.devices() {
			if !slices.Contains(after.revoked, d.Name) {
				tr.check(t, d, impact)
			}
		}
	})
}

// Leaving out the devices that are not concerned changes no warning.
func TestConcernedDevicesSuffice(t *testing.T) {
	kinds := rapid.SampledFrom([]string{"remove rule", "add rule", "group", "tag", "revoke", "set"})
	narrowed := 0
	seeded.Check(t, func(t *rapid.T) {
		before := randomCompany(t)
		after := before.with(func(c *company) {
			for _, kind := range rapid.SliceOfN(kinds, 1, 2).Draw(t, "changes") {
				editAtRandom(t, c, kind)
			}
		})
		revoked := map[model.Key]bool{}
		for _, d := range before.devices() {
			if slices.Contains(after.revoked, d.Name) {
				revoked[d.Key] = true
			}
		}
		keys := Concerned(before.ruleState().Compile(), after.ruleState(), revoked, Fleet{})
		if keys == nil {
			return
		}
		narrowed++
		devices := slices.DeleteFunc(before.devices(), func(d *model.DeviceRecord) bool { return !keys[d.Key] })
		got := before.state().ImpactOf(after.settings(), after.ruleState(), devices, revoked).Warnings()
		if want := before.impactOf(after).Warnings(); !reflect.DeepEqual(got, want) {
			t.Logf("before: %+v\nafter: %+v", before, after)
			t.Fatalf("the %d concerned devices give %+v, want %+v", len(devices), got, want)
		}
	})
	if narrowed == 0 {
		t.Error("Concerned always returns all devices")
	}
}
