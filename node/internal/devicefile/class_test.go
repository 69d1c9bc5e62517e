package devicefile

import (
	"fmt"
	"net/netip"
	"reflect"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"gatemesh/cluster/model"
	"gatemesh/internal/testenv/seeded"
	"gatemesh/node/internal/rules"
)

// randomFile returns a file whose judgement depends on the rules.
func randomFile(t *rapid.T) model.DeviceFile {
	f := fileWithRoutes(pick(t, "routes", append([]string{"", "100.64.0.0/16", "10.99.0.0/24"}, someRoutes...)...))
	f.Endpoint = "192.0.2.1:51820"
	f.DNS = pick(t, "chosen DNS", "", "", noDNS, "10.99.0.5")
	f.Issued.DNS = pick(t, "issued DNS", "", testInner.String(), "10.99.0.5", "100.64.0.3", "203.0.113.1")
	f.Issued.Keepalive = pick[uint16](t, "keepalive", 25, 0)
	f.Kind = pick(t, "kind", "", "android")
	f.IPv4Only = pick(t, "IPv4 only", false, false, true)
	if pick(t, "our client", false, false, true) {
		f.Client = new(model.Client)
	}
	return f
}

// withNames returns the settings and rules of a company that has a name server, and perhaps a domain network.
func (c company) withNames(resolver, domains string) (Settings, rules.State) {
	settings, state := c.settings(), c.ruleState()
	settings.DNS = ""
	settings.Names.Forward = true
	settings.Host.Resolvers = []netip.AddrPort{netip.MustParseAddrPort(resolver)}
	if domains != "" {
		n := model.Network{Name: "saas", Domains: []string{domains}, Prefixes: prefixesIn("198.18.0.0/24")}
		n.ResolvesTo = prefixesIn("10.99.0.5/32")
		state.Networks[n.Name] = n.Prefixes
		state.Domains = model.NewDomainTable([]model.Network{n})
	}
	return settings, state
}

// A device is judged in a fleet as it is judged alone, although the fleet shares results.
func TestSharedJudgementIsExact(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
		before := randomCompany(t)
		file := randomFile(t)
		for _, name := range deviceNames {
			before.files[name] = file
		}
		setting := func() string { return pick(t, "device-allowed-ips", "", "cluster", "10.0.0.0/8") }
		before.allowedIPs = setting()
		after := before.with(func(c *company) {
			c.allowedIPs = setting()
			editAtRandom(t, c, pick(t, "change", "remove rule", "add rule", "network", "remove network", "branch", "defaults"))
		})
		resolver := pick(t, "resolver", "10.99.0.5:53", "198.51.100.1:53")
		settings, state := before.withNames(resolver, pick(t, "domains", "", "a.example"))
		nextSettings, next := after.withNames(resolver, pick(t, "next domains", "", "a.example", "b.example"))
		compiled := state.Compile()
		t.Logf("before: %+v\nafter: %+v", before, after)

		fleet := NewState(settings, compiled)
		var want []string
		for _, d := range before.devices() {
			alone := NewState(settings, compiled)
			if got, want := fleet.accessOf(d), alone.accessOf(d); !reflect.DeepEqual(got, want) {
				t.Fatalf("in the fleet %s has the access %+v, want %+v", d.Name, got, want)
			}
			want = append(want, affectedFiles(alone.ImpactOf(nextSettings, next, []*model.DeviceRecord{d}, nil))...)
		}
		got := affectedFiles(fleet.ImpactOf(nextSettings, next, before.devices(), nil))
		slices.Sort(got)
		slices.Sort(want)
		if !slices.Equal(got, want) {
			t.Fatalf("the impact on the fleet is %q, want %q", got, want)
		}
	})
}

// affectedFiles lists how an impact affects each device, apart from the loss of access.
func affectedFiles(i Impact) (all []string) {
	kinds := map[string]Affected{
		"DNS": i.LoseDNS, "route": i.LoseRoute, "file": i.NeedFile, "bypass": i.Bypass, "may lose DNS": i.MayLoseDNS, "LAN": i.MayLoseLAN,
	}
	for _, l := range slices.Concat(i.LoseNames, i.LoseAtNames) {
		kinds[fmt.Sprint(l.What, " at ", l.Network)] = l.Affected
	}
	for kind, a := range kinds {
		for _, name := range a.Names {
			all = append(all, name+": "+kind)
		}
	}
	return all
}

// The rules that do not concern a file do not divide the fleet.
func TestVariedFleetHasFewClasses(t *testing.T) {
	settings, state, fleet := variedFleet(denyAll)
	s := NewState(settings, state.Compile())
	judged := map[*access]bool{}
	for _, d := range fleet {
		if len(d.Networks) == 0 {
			judged[s.accessOf(d)] = true
		}
	}
	if most := len(fleet) / 50; len(judged) > most {
		t.Errorf("%d devices are judged in %d classes, want at most %d", len(fleet), len(judged), most)
	}
}
