package devicefile

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/node/api"
	"gatemesh/node/internal/rules"
)

var (
	testPool    = []netip.Prefix{netip.MustParsePrefix("100.64.0.0/16"), netip.MustParsePrefix("fd00::/64")}
	testInner   = netip.MustParseAddr("100.64.0.1")
	testGateway = netip.MustParseAddr("192.0.2.1")
)

// company describes a cluster in the words of an administrator. Copies share its maps.
type company struct {
	defaults model.Defaults
	rules    []string          // "FROM TO"
	networks map[string]string // the prefixes of each network; a final "routed" switches masquerading off
	sets     map[string]string // the members of each set
	tags     map[string]string // of each device
	branches map[string]string // the prefix behind a device
	groups   map[string]string // the group of the person who owns the device of the same name
	revoked  []string          // devices

	files      map[string]model.DeviceFile // the default is a full tunnel without a resolver
	allowedIPs string                      // the setting device-allowed-ips
	gateways   string                      // see gatewaysOf
	port       [2]uint16                   // Settings.Port and Settings.OldPort
}

var (
	deviceNames = []string{"anna", "ben", "carl", "printer", "shop"}
	denyAll     = model.Defaults{Devices: model.Deny, Networks: model.Deny}
)

func fileWithRoutes(routes string) model.DeviceFile {
	return model.DeviceFile{DNS: noDNS, Issued: model.FileLines{AllowedIPs: routes, Keepalive: 25}}
}

func prefixesIn(text string) (all []netip.Prefix) {
	for word := range strings.FieldsSeq(text) {
		if word != "routed" {
			all = append(all, netip.MustParsePrefix(word))
		}
	}
	return all
}

// with returns a copy of the company after an edit.
func (c company) with(edit func(*company)) company {
	for _, m := range []*map[string]string{&c.networks, &c.sets, &c.tags, &c.branches, &c.groups} {
		own := map[string]string{}
		maps.Copy(own, *m)
		*m = own
	}
	c.rules = slices.Clone(c.rules)
	edit(&c)
	return c
}

func (c company) devices() (all []*model.DeviceRecord) {
	for i, name := range deviceNames {
		file, ok := c.files[name]
		if !ok {
			file = fileWithRoutes("0.0.0.0/0, ::/0")
		}
		d := model.Device{
			Key:       model.Key{byte(i + 1)},
			Name:      name,
			Enabled:   true,
			Addresses: []netip.Addr{netip.MustParseAddr(fmt.Sprint("100.64.0.", i+2)), netip.MustParseAddr(fmt.Sprint("fd00::", i+2))},
			Networks:  model.Unmapped(prefixesIn(c.branches[name])),
		}
		d.Tags = model.Tags(c.tags[name])
		if c.groups[name] != "" {
			d.OwnerID = name
		}
		if name == "printer" {
			d.RuleID = name
		}
		all = append(all, &model.DeviceRecord{Device: d, File: &file})
	}
	return all
}

func (c company) ruleState() rules.State {
	s := rules.State{
		Rulebook: model.Rulebook{Defaults: c.defaults, Sets: model.Sets{}},
		People:   model.People{},
		Branches: map[model.Key][]netip.Prefix{},
		Networks: map[string][]netip.Prefix{},
		Routed:   map[string][]netip.Prefix{},
		Layout: rules.Layout{
			Pool:     testPool,
			Inner:    []netip.Addr{testInner},
			Gateways: []netip.Addr{testInner, testGateway},
			Guarded:  []netip.AddrPort{netip.AddrPortFrom(testInner, 8443), netip.AddrPortFrom(testGateway, 8443)},
		},
	}
	selector := func(text string) model.Selector {
		end, err := model.ParseSelector(text)
		if err != nil {
			panic(err)
		}
		if end.Kind == model.SelectDevice {
			end.Device = end.Name
		}
		return end
	}
	for _, text := range c.rules {
		from, to, _ := strings.Cut(text, " ")
		s.Rules = append(s.Rules, model.Rule{ID: text, From: selector(from), To: selector(to)})
	}
	for name, text := range c.sets {
		s.Sets[name] = prefixesIn(text)
	}
	for name, text := range c.networks {
		s.Networks[name] = prefixesIn(text)
		if strings.HasSuffix(text, "routed") {
			s.Routed[name] = s.Networks[name]
		}
	}
	for _, d := range c.devices() {
		s, _ = s.WithDevices(d.Device)
		if len(d.Networks) > 0 {
			s.Branches[d.Key] = model.BranchPrefixesOf(d.Networks)
		}
		if d.OwnerID != "" {
			s.People[d.OwnerID] = model.Person{ID: d.OwnerID, Source: model.SourceLocal, Groups: []string{c.groups[d.Name]}}
		}
	}
	return s
}

func (c company) settings() Settings {
	s := Settings{
		Keys:    cluster.WireGuardKeys{{}},
		DNS:     noDNS,
		Inner:   []netip.Addr{testInner},
		Port:    c.port[0],
		OldPort: c.port[1],
	}
	if c.gateways != "" {
		s.Gateways = gatewaysOf(c.gateways)
	}
	join := func(m map[string]string) []netip.Prefix {
		return prefixesIn(strings.Join(slices.Sorted(maps.Values(m)), " "))
	}
	s.Routes.Pool = testPool
	s.Routes.Setting, s.Routes.SettingCluster, _ = model.ParseAllowedIPs(c.allowedIPs)
	s.Routes.SetNetworks(join(c.networks), nil, join(c.branches), nil)
	return s
}

func (c company) state() *State { return NewState(c.settings(), c.ruleState().Compile()) }

func (c company) impactOf(next company) Impact {
	revoked := map[model.Key]bool{}
	for _, d := range c.devices() {
		if slices.Contains(next.revoked, d.Name) {
			revoked[d.Key] = true
		}
	}
	return c.state().ImpactOf(next.settings(), next.ruleState(), c.devices(), revoked)
}

// checkWarnings compares the texts of the warnings, without those about new files, and a part of their hints.
func checkWarnings(t *testing.T, impact Impact, want []string, wantInHint string) {
	t.Helper()
	impact.NeedFile = Affected{}
	var texts, hints []string
	for _, w := range impact.Warnings() {
		texts = append(texts, w.Text)
		hints = append(hints, w.Hint)
	}
	if !slices.Equal(texts, want) {
		t.Errorf("the warnings are\n%s\nwant\n%s", strings.Join(texts, "\n"), strings.Join(want, "\n"))
	}
	if !strings.Contains(strings.Join(hints, "\n"), wantInHint) {
		t.Errorf("the hints are %q, want one with %q", hints, wantInHint)
	}
}

func TestWarningsOfLostAccess(t *testing.T) {
	office := company{
		defaults: denyAll,
		networks: map[string]string{"office": "10.99.0.0/24"},
		tags:     map[string]string{"anna": "staff", "ben": "staff", "carl": "contractor", "printer": "printers"},
		branches: map[string]string{"shop": "10.20.0.0/24"},
		files: map[string]model.DeviceFile{
			"printer": fileWithRoutes("100.64.0.0/16"),
			"shop":    fileWithRoutes("100.64.0.0/16"),
		},
	}
	removeLastRule := func(c *company) { c.rules = c.rules[:len(c.rules)-1] }
	for _, tt := range []struct {
		name     string
		defaults model.Defaults
		rules    []string
		change   func(*company)
		want     []string
		hint     string
	}{
		{
			name:     "the default becomes deny, with a rule for DNS",
			defaults: model.FirstDefaults,
			rules:    []string{"tag:contractor 10.99.0.5:tcp/80", "devices gateways:udp/53"},
			change:   func(c *company) { c.defaults = denyAll },
			want: []string{
				"2 devices would lose access to the network office: anna, ben",
				"3 devices would lose access to the internet and private addresses outside the networks: anna, ben, carl",
				"5 devices would lose access to the gateways: anna, ben, carl, printer, shop",
				"1 device would lose part of the access to the network office: carl",
			},
			hint: "`gatemesh rule allow --from DEVICE --to network:office`",
		},
		{
			name:   "a network takes a prefix out of the internet",
			rules:  []string{"tag:staff internet", "tag:contractor internet:tcp/443"},
			change: func(c *company) { c.networks["saas"] = "203.0.113.64/26" },
			want:   []string{"3 devices would lose access to the network saas: anna, ben, carl"},
			hint: "`gatemesh rule allow --from tag:staff --to network:saas` and " +
				"`gatemesh rule allow --from tag:contractor --to network:saas:tcp/443`",
		},
		{
			name:   "a new network also has addresses that were closed",
			rules:  []string{"tag:staff internet:tcp/443"},
			change: func(c *company) { c.networks["saas"] = "203.0.113.64/26 10.50.0.0/24" },
			want:   []string{"2 devices would lose access to the network saas: anna, ben"},
			hint:   "with `gatemesh rule allow --from tag:staff --to 203.0.113.64/26:tcp/443`",
		},
		{
			name:   "a closed network gets a prefix of the internet",
			rules:  []string{"tag:staff internet"},
			change: func(c *company) { c.networks["office"] = "10.99.0.0/24 203.0.113.64/26" },
			want:   []string{"2 devices would lose access to the network office: anna, ben"},
			hint:   "with `gatemesh rule allow --from tag:staff --to 203.0.113.64/26`",
		},
		{
			name:   "a new network takes a part of a source, and has other addresses",
			rules:  []string{"network:office tag:staff:tcp/22"},
			change: func(c *company) { c.networks["lab"] = "10.99.0.128/25 10.50.0.0/24" },
			want:   []string{"2 devices would lose access from the network lab: anna, ben"},
			hint:   "with `gatemesh rule allow --from 10.99.0.128/25 --to tag:staff:tcp/22`",
		},
		{
			name:     "the remedy for the gateways keeps their mesh and admin ports closed",
			defaults: model.FirstDefaults,
			rules:    []string{"devices network:office", "devices internet", "devices 10.0.0.0/8"},
			change:   func(c *company) { c.defaults = denyAll },
			want: []string{
				"5 devices would lose access to the gateways: anna, ben, carl, printer, shop",
				"3 devices would lose part of the access to private addresses outside the networks: anna, ben, carl",
			},
			hint: "`gatemesh rule allow --from DEVICE --to gateways:tcp/PORT`",
		},
		{
			name:   "each of the lost ends has a remedy",
			rules:  []string{"tag:staff internet", "tag:staff network:office"},
			change: func(c *company) { c.rules = nil },
			want:   []string{"2 devices would lose access to the network office and the internet: anna, ben"},
			hint:   "--to network:office` and `gatemesh rule allow --from tag:staff --to internet`",
		},
		{
			name:   "a rule keeps the prefix of a new network",
			rules:  []string{"tag:staff internet", "tag:staff 203.0.113.64/26"},
			change: func(c *company) { c.networks["saas"] = "203.0.113.64/26" },
		},
		{
			name:   "a network is removed",
			rules:  []string{"tag:staff network:office"},
			change: func(c *company) { delete(c.networks, "office") },
			want:   []string{"2 devices would lose access to the network office: anna, ben"},
			hint:   "the rule from tag:staff to network:office no longer selects",
		},
		{
			name:   "the rule for a host is removed",
			rules:  []string{"tag:contractor [fd09::5]:tcp/80"},
			change: removeLastRule,
			want:   []string{"1 device would lose access to fd09::5: carl"},
			hint:   "`gatemesh rule allow --from tag:contractor --to '[fd09::5]:tcp/80'`",
		},
		{
			name:   "one port is closed",
			rules:  []string{"tag:staff network:office:tcp/1-442,444-65535", "tag:staff network:office:tcp"},
			change: removeLastRule,
			want:   []string{"2 devices would lose part of the access to the network office: anna, ben"},
		},
		{
			name:   "other rules cover a removed rule",
			rules:  []string{"devices any:tcp/1-442", "devices 10.0.0.0/8:tcp/443-65535", "tag:staff network:office:tcp"},
			change: removeLastRule,
		},
		{
			name:   "a source is untagged",
			rules:  []string{"tag:staff internet"},
			change: func(c *company) { c.tags["ben"] = "" },
			want:   []string{"1 device would lose access to the internet: ben"},
		},
		{
			name:   "a destination is untagged",
			rules:  []string{"tag:staff tag:printers:tcp/631"},
			change: func(c *company) { c.tags["printer"] = "" },
			want:   []string{"2 devices would lose access to tag:printers: anna, ben"},
		},
		{
			name:   "a rule from a network is removed",
			rules:  []string{"tag:staff internet", "network:office tag:staff:tcp/22"},
			change: removeLastRule,
			want:   []string{"2 devices would lose access from the network office: anna, ben"},
		},
		{
			name:   "a branch is disabled",
			rules:  []string{"tag:staff 10.20.0.0/24"},
			change: func(c *company) { c.revoked = []string{"shop"} },
			want: []string{
				"1 device would be locked out: shop",
				"2 devices would lose access to 10.20.0.0/24: anna, ben",
			},
		},
		{
			name:   "one device of a cohort is disabled",
			rules:  []string{"devices any"},
			change: func(c *company) { c.revoked = []string{"ben"} },
			want:   []string{"1 device would be locked out: ben"},
		},
		{
			name:   "the only device with a tag had a rule to that tag",
			rules:  []string{"tag:contractor tag:contractor"},
			change: removeLastRule,
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			before := office.with(func(c *company) {
				c.rules = tt.rules
				c.defaults = c.defaults.With(tt.defaults)
			})
			checkWarnings(t, before.impactOf(before.with(tt.change)), tt.want, tt.hint)
		})
	}
}

func TestWarningOfLostRoute(t *testing.T) {
	before := company{
		defaults: denyAll,
		rules:    []string{"tag:staff 10.98.0.0/24"},
		tags:     map[string]string{"anna": "staff"},
		files: map[string]model.DeviceFile{
			"anna": {Endpoint: "a:1", Client: &model.Client{}},
			"ben":  {Endpoint: "a:1", Client: &model.Client{}},
		},
	}
	after := before.with(func(c *company) { c.allowedIPs = "cluster" })
	want := []string{"1 device would lose a route: anna"}
	checkWarnings(t, before.impactOf(after), want, "no longer routes 10.98.0.0/24")
}

// A file that is marked for an old address still works by its backup gateway, and so can still be locked out.
func TestLockOutCountsMarkedDevices(t *testing.T) {
	file := func(endpoint string, backups ...string) model.DeviceFile {
		f := fileWithRoutes("0.0.0.0/0, ::/0")
		f.Endpoint = endpoint
		f.Gateway[0] = 'a'
		for i, at := range backups {
			f.Backups = append(f.Backups, model.BackupGateway{Endpoint: at})
			f.Backups[i].Node[0] = at[0]
		}
		return f
	}
	before := company{
		gateways: "a=a2:1 b",
		port:     [2]uint16{1, 0},
		files: map[string]model.DeviceFile{
			"anna":    file("a:1", "a:1", "b:1"), // marked
			"ben":     file("a2:1", "a2:1", "b:1"),
			"carl":    file("a2:1"),
			"printer": file("a:1"), // locked out already
			"shop":    {Endpoint: "a2:1", Client: &model.Client{}},
		},
	}
	for _, tt := range []struct {
		name     string
		oldPort  [2]uint16 // before the change; zero: as above
		gateways string
		port     [2]uint16
		want     []string
	}{
		{name: "another port", gateways: "a=a2:1 b", port: [2]uint16{2, 1}, want: []string{"anna", "ben", "carl"}},
		{
			name:     "a third port before the restart",
			oldPort:  [2]uint16{2, 1},
			gateways: "a=a2:1 b",
			port:     [2]uint16{3, 1},
			want:     []string{"anna", "ben", "carl"},
		},
		{name: "the first port again", oldPort: [2]uint16{2, 1}, gateways: "a=a2:1 b", port: before.port},
		{name: "the backup gateway is removed", gateways: "a=a2:1", port: before.port, want: []string{"anna"}},
		{name: "the first gateway moves again", gateways: "a=a3:1 b", port: before.port, want: []string{"carl"}},
		{name: "a gateway is added", gateways: "a=a2:1 b c", port: before.port},
	} {
		t.Run(tt.name, func(t *testing.T) {
			before := before
			if tt.oldPort[0] != 0 {
				before.port = tt.oldPort
			}
			impact := before.impactOf(before.with(func(c *company) {
				c.gateways = tt.gateways
				c.port = tt.port
			}))
			if got := slices.Sorted(slices.Values(impact.LockedOut.Names)); !slices.Equal(got, tt.want) {
				t.Fatalf("locked out are %q, want %q", got, tt.want)
			}
			if len(tt.want) == 0 {
				return
			}
			atRestart := tt.port[1] != 0
			if made := impact.Warnings()[0].Made; strings.Contains(made, "will be locked out") != atRestart {
				t.Errorf("after the change the warning is %q; want the future tense: %v", made, atRestart)
			}
		})
	}
}

func TestWarningOfAChangeThatWasMade(t *testing.T) {
	before := company{defaults: denyAll, rules: []string{"devices internet"}}
	var got []string
	for _, w := range before.impactOf(company{defaults: denyAll, revoked: []string{"anna"}}).Warnings() {
		got = append(got, w.Made)
	}
	want := []string{
		"1 device is locked out: anna",
		"4 devices have lost access to the internet: ben, carl, printer, shop",
	}
	if !slices.Equal(got, want) {
		t.Errorf("the warnings are %q, want %q", got, want)
	}
}

func TestDeviceThatReachesNothing(t *testing.T) {
	for _, tt := range []struct {
		name     string
		defaults model.Defaults
		rule     string
		want     bool
	}{
		{name: "a rule for others", defaults: denyAll, rule: "tag:printers internet", want: true},
		{name: "only DNS", defaults: denyAll, rule: "devices gateways:udp/53,tcp/53", want: true},
		{name: "only as a destination", defaults: denyAll, rule: "tag:printers tag:staff", want: true},
		{name: "only itself", defaults: denyAll, rule: "tag:staff tag:staff", want: true},
		{name: "a removed network", defaults: denyAll, rule: "tag:staff network:lab", want: true},
		{name: "another device", defaults: denyAll, rule: "tag:staff tag:printers"},
		{name: "a port of the gateways", defaults: denyAll, rule: "devices gateways:udp/53,123"},
		{name: "its address", defaults: denyAll, rule: "100.64.0.2 internet"},
		{name: "the default for networks", defaults: model.FirstDefaults, rule: "tag:printers internet"},
		{name: "the default between devices", defaults: model.Defaults{Devices: model.Allow, Networks: model.Deny}, rule: "tag:printers internet"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			c := company{
				defaults: tt.defaults,
				rules:    []string{tt.rule},
				tags:     map[string]string{"anna": "staff", "printer": "printers"},
			}
			if got := find(c.state().Judge(c.devices()[0]), api.NoAccess) != nil; got != tt.want {
				t.Errorf("Judge finds %q: %v, want %v", api.NoAccess, got, tt.want)
			}
		})
	}
}
