package devicefile

import (
	"encoding/binary"
	"fmt"
	"net/netip"
	"slices"
	"testing"

	"gatemesh/cluster/model"
	"gatemesh/node/internal/rules"
)

// BenchmarkImpactOf changes a cluster of 60,000 devices, with a number of tags that each have two rules.
func BenchmarkImpactOf(b *testing.B) {
	for _, tags := range []int{10, 1000} {
		before := company{defaults: model.FirstDefaults, networks: map[string]string{"office": "10.99.0.0/16"}}
		for i := range tags {
			before.rules = append(before.rules,
				fmt.Sprintf("tag:t%d 10.99.%d.%d:tcp/%d", i, i/250, i%250, 1000+i), fmt.Sprintf("tag:t%d tag:t%d", i, (i+1)%tags))
		}
		file := fileWithRoutes("0.0.0.0/0, ::/0")
		devices := make([]*model.DeviceRecord, 60_000)
		state := before.ruleState()
		for i := range devices {
			d := model.Device{Name: fmt.Sprint("d", i), Addresses: []netip.Addr{netip.AddrFrom4([4]byte{100, 64, byte(1 + i>>8), byte(i)})}}
			d.Tags = model.Tags(fmt.Sprint("t", i%tags))
			binary.BigEndian.PutUint32(d.Key[1:], uint32(i+1))
			devices[i] = &model.DeviceRecord{Device: d, File: &file}
			state, _ = state.WithDevices(d)
		}
		compiled := state.Compile()
		withoutRule := state
		withoutRule.Rules = state.Rules[:len(state.Rules)-1]
		closed := state
		closed.Defaults = denyAll
		untagged, _ := state.WithDevices(model.Device{Key: devices[7].Key})
		for _, c := range []struct {
			name string
			next rules.State
		}{{"setting", state}, {"remove rule", withoutRule}, {"default deny", closed}, {"untag", untagged}} {
			b.Run(fmt.Sprintf("%s/%d tags", c.name, tags), func(b *testing.B) {
				for b.Loop() {
					NewState(before.settings(), compiled).ImpactOf(before.settings(), c.next, devices, nil)
				}
			})
		}
	}
}

// variedFleet returns a cluster in which few of 20,000 devices are alike: each has two tags and an owner. It has 880
// branches, 120 networks, 120 domain networks, 480 DNS records and 1,000 rules.
func variedFleet(defaults model.Defaults) (Settings, rules.State, []*model.DeviceRecord) {
	const devices, branches, networks, sites, people = 20_000, 880, 120, 500, 2000
	c := company{defaults: defaults, networks: map[string]string{}, rules: []string{"devices gateways:udp/53"}}
	var domains []model.Network
	for i := range networks {
		c.networks[fmt.Sprint("lan", i)] = fmt.Sprintf("10.1.%d.0/24", i)
		n := model.Network{
			Name:     fmt.Sprint("saas", i),
			Domains:  []string{fmt.Sprintf("saas%d.example", i), fmt.Sprintf("*.saas%d.example", i)},
			Prefixes: prefixesIn(fmt.Sprintf("198.18.%d.0/24", i)),
		}
		c.networks[n.Name] = n.Prefixes[0].String()
		domains = append(domains, n)
	}
	for i := range 1000 {
		site, lan := fmt.Sprint("tag:site", i%sites), fmt.Sprint("network:lan", i%networks)
		group := fmt.Sprint("group:g", i/5)
		ends := []string{
			site + " " + lan, fmt.Sprintf("tag:role%d %s", i/5%10, lan),
			fmt.Sprintf("%s network:saas%d", site, i%networks), group + " " + lan, group + " " + site,
		}
		c.rules = append(c.rules, fmt.Sprintf("%s:tcp/%d", ends[i%len(ends)], 1000+i))
	}
	state := c.ruleState()
	state.Domains = model.NewDomainTable(domains)
	state.Synthetic = model.SyntheticRanges(domains)
	for i := range 480 {
		state.Records = append(state.Records, model.DNSRecord{Name: fmt.Sprintf("h%d.corp.example", i)})
	}
	for i := range people {
		id := fmt.Sprint("u", i)
		state.People[id] = model.Person{ID: id, Source: model.SourceLocal, Groups: []string{fmt.Sprint("g", i%200)}}
	}
	file := model.DeviceFile{
		Endpoint: "192.0.2.1:51820",
		Issued:   model.FileLines{AllowedIPs: "0.0.0.0/0, ::/0", DNS: testInner.String(), Keepalive: 25},
	}
	var all []model.Device
	var records []*model.DeviceRecord
	var behind []netip.Prefix
	for i := range devices {
		d := model.Device{Name: fmt.Sprint("d", i), Enabled: true}
		d.Addresses = []netip.Addr{netip.AddrFrom4([4]byte{100, 64, byte(1 + i>>8), byte(i)})}
		d.Tags = model.Tags(fmt.Sprintf("role%d,site%d", i/sites%10, i%sites))
		d.OwnerID = fmt.Sprint("u", i%(people-1))
		binary.BigEndian.PutUint32(d.Key[1:], uint32(i+1))
		if i < branches {
			state.Branches[d.Key] = prefixesIn(fmt.Sprintf("10.%d.%d.0/24", 64+i/256, i%256))
			d.Networks = model.Unmapped(state.Branches[d.Key])
			behind = append(behind, state.Branches[d.Key]...)
		}
		all = append(all, d)
		records = append(records, &model.DeviceRecord{Device: d, File: &file})
	}
	state, _ = state.WithDevices(all...)
	settings := c.settings()
	settings.DNS = ""
	settings.Names.Forward = true
	settings.Host.Resolvers = []netip.AddrPort{netip.MustParseAddrPort("192.0.2.200:53")}
	settings.Routes.Synthetic = state.Synthetic
	settings.Routes.SetNetworks(settings.Routes.Offered, nil, behind, nil)
	return settings, state, records
}

// BenchmarkVariedFleet makes small changes in a fleet whose devices differ, and judges all of them as the status does.
func BenchmarkVariedFleet(b *testing.B) {
	for _, defaults := range []model.Defaults{denyAll, model.FirstDefaults} {
		settings, state, fleet := variedFleet(defaults)
		compiled := state.Compile()
		withoutRule := state
		withoutRule.Rules = state.Rules[:len(state.Rules)-1]
		withoutRecord := state
		withoutRecord.Records = state.Records[1:]
		for _, c := range []struct {
			name string
			next rules.State
		}{{"remove rule", withoutRule}, {"remove record", withoutRecord}} {
			b.Run(fmt.Sprintf("%v/%s", defaults.Networks, c.name), func(b *testing.B) {
				for b.Loop() {
					keys := Concerned(compiled, c.next, nil, Fleet{OwnClients: func() []model.Key { return nil }})
					devices := slices.DeleteFunc(slices.Clone(fleet), func(d *model.DeviceRecord) bool { return !keys[d.Key] })
					if len(devices) > 0 {
						NewState(settings, compiled).ImpactOf(settings, c.next, devices, nil)
					}
				}
			})
		}
		b.Run(fmt.Sprintf("%v/all devices", defaults.Networks), func(b *testing.B) {
			for b.Loop() {
				NewState(settings, compiled).ImpactOf(settings, withoutRule, fleet, nil)
			}
		})
		b.Run(fmt.Sprintf("%v/judge", defaults.Networks), func(b *testing.B) {
			for b.Loop() {
				state := NewState(settings, compiled)
				for _, d := range fleet {
					state.JudgeFile(d)
				}
			}
		})
	}
}
