package cluster

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
)

func addrsOf(text string) (all []netip.Addr) {
	for s := range strings.FieldsSeq(text) {
		all = append(all, netip.MustParseAddr(s))
	}
	return all
}

func TestPoolFit(t *testing.T) {
	first := Pool{Prefixes: splitPrefixes([]byte("100.64.0.0/10")), ULA: netip.MustParsePrefix("fd00::/64")}
	for _, x := range []struct{ server, peers, want, lost, note string }{
		{"10.8.0.254/24 fd08::1/112", "10.8.0.1 fd08::2", "[10.8.0.0/24 fd08::/112] [10.8.0.254/24 fd08::1/112]", "", ""},
		{"10.8.0.1/24", "10.8.0.0 10.8.0.1 10.8.0.255 10.9.0.2", "[10.8.0.0/24 10.9.0.2/32 fd00::/64] [10.8.0.1/24]", "10.8.0.1 10.8.0.255", ""},
		{"fd08::1/64", "fd08::2 fe80::2", "[100.64.0.0/10 fd08::/64] [fd08::1/64]", "fe80::2", ""},
		{"10.8.0.1/30", "10.8.0.2", "[10.8.0.0/24 fd00::/64] [10.8.0.1/30]", "", "assuming 10.8.0.0/24"},
		{"", "10.8.0.2 10.8.1.2", "[10.8.0.0/23 fd00::/64] [10.8.0.1/32]", "", "10.8.0.1 as its own address"},
		{"192.168.1.5/32", "10.8.0.2", "[10.8.0.0/24 192.168.1.5/32 fd00::/64] [192.168.1.5/32]", "", "assuming 10.8.0.0/24"},
		{"203.0.113.1/28", "203.0.113.2", "[203.0.113.0/28 fd00::/64] [203.0.113.1/28]", "", ""},
	} {
		pool, notes := first.Fit(splitPrefixes([]byte(x.server)), addrsOf(x.peers))
		var lost []netip.Addr
		_, misfits := pool.Sort("d", addrsOf(x.peers))
		for _, m := range misfits {
			lost = append(lost, m.Address)
		}
		note := strings.Join(notes, "; ")
		if got := fmt.Sprint(pool.All(), pool.Own); got != x.want || !slices.Equal(lost, addrsOf(x.lost)) ||
			!strings.Contains(note, x.note) || (x.note == "" && note != "") {
			t.Errorf("%s with %s: %s, lost %v, notes %q; want %s", x.server, x.peers, got, lost, notes, x.want)
		}
	}
}

// testImport is a server at 10.8.255.254 whose n peers have the addresses from 10.8.0.1 on.
func testImport(s *Store, n int) *Import {
	im := &Import{PrivateKey: model.Key{1: 7}, Settings: map[string][]byte{model.SettingGatewayPort: []byte("443")}}
	im.PublicKey = PublicKeyOf(im.PrivateKey)
	im.Pool, _ = must(s.Pool()).Fit(splitPrefixes([]byte("10.8.255.254/16")), nil)
	for i, a := 0, netip.MustParseAddr("10.8.0.1"); i < n; i, a = i+1, a.Next() {
		im.Devices = append(im.Devices, DesiredDevice{
			Name: fmt.Sprint("peer", i), Key: testKey(i), Addresses: []netip.Addr{a}, Exact: true, Enabled: true,
			File: model.DeviceFile{ClusterKey: im.PublicKey},
		})
	}
	return im
}

func TestImport(t *testing.T) {
	a, b := withPool(t, openReplica(t, 0), "10.8.0.0/24"), openReplica(t, 1)
	check(t, a.SetSettings(t.Context(), map[string][]byte{firstKeys[WireGuardKey]: slices.Repeat([]byte{9}, 32)}))
	check(t, a.Reserve(t.Context(), splitPrefixes([]byte("10.8.0.2/32"))))
	im := testImport(a, 3)
	im.Networks = []model.Network{{Name: "eth1", Prefixes: splitPrefixes([]byte("10.99.0.0/24")), Via: []gateway.ID{a.node}, Routed: true}}
	check(t, a.Import(t.Context(), im))
	converge(t, a, b)
	if all := must(b.Networks()); len(all) != 1 || !all[0].Routed {
		t.Errorf("networks %v", all)
	}

	keys, pool := b.WireGuardKeys(), must(b.PoolInUse())
	if len(keys) != 1 || keys[0].Secret != im.PrivateKey || !keys[0].Safe || keys.Index(b.DeviceFile(testKey(0)).KeyInUse) != 0 {
		t.Errorf("%d keys, or not the server's", len(keys))
	}
	if got := fmt.Sprint(pool.Prefixes, pool.Gateway(pool.Prefixes[0])); got != "[10.8.0.0/16] [10.8.255.254/16]" {
		t.Errorf("pool %s", got)
	}
	for _, w := range im.Devices {
		if d := must(b.Device(w.Key)); !slices.Equal(d.Addresses, w.Addresses) || !d.Exact {
			t.Errorf("%s has %v", d.Name, d.Addresses)
		}
	}
	if d := must(b.RekeyDevice(t.Context(), testKey(0), testKey(7))); !slices.Equal(d.Addresses, addrsOf("10.8.0.1")) {
		t.Errorf("with a new key: %v", d.Addresses)
	}
	if state := b.ImportState(); state != (ImportState{im.PublicKey, true}) || b.AdminSetting(model.SettingGatewayPort) != "443" {
		t.Errorf("state %+v", state)
	}
	if d := b.DNS(nil); !d.Answers() {
		t.Error("the name server is off, so new devices get no resolver")
	}
	sound(t, b)
}

func TestImportKeepsChosenDNS(t *testing.T) {
	s := withPool(t, openReplica(t, 0), "10.8.0.0/24")
	check(t, s.SetSettings(t.Context(), map[string][]byte{model.SettingDNS: []byte(model.DNSOn)}))
	check(t, s.Import(t.Context(), testImport(s, 1)))
	if d := s.DNS(nil); !d.Inside {
		t.Errorf("got %+v", d)
	}
}

func TestImportRefused(t *testing.T) {
	var devices *HasDevicesError
	var address *AddressError
	for name, x := range map[string]struct {
		prepare func(*Store, *Import)
		is      func(error) bool
	}{
		"a device": {func(s *Store, _ *Import) { add(t, s, "d", testKey(0)) }, func(err error) bool { return errors.As(err, &devices) }},
		"imported, one removed": {func(s *Store, im *Import) {
			check(t, errors.Join(s.Import(t.Context(), im), s.RemoveDevice(t.Context(), testKey(0))))
		}, func(err error) bool { return errors.As(err, &devices) }},
		"a retired key": {func(s *Store, im *Import) {
			empty := testImport(s, 0)
			check(t, s.Import(t.Context(), empty))
			check(t, errors.Join(s.Admit(t.Context(), memberAdmission(0)), s.CreateCluster(t.Context(), nil)))
			check(t, s.BeginEpoch(t.Context(), EpochRequest{WireGuard: true}))
			check(t, s.RetireWireGuardKeys(t.Context(), KeyIDOf(WireGuardKey, im.PrivateKey)))
		}, func(err error) bool { return errors.Is(err, ErrRetiredKey) }},
		"an address twice": {
			func(_ *Store, im *Import) { im.Devices[1].Addresses = im.Devices[0].Addresses },
			func(err error) bool { return errors.As(err, &address) },
		},
	} {
		s := withPool(t, open(t, Config{Node: memberNode(0)}), "10.0.0.0/24")
		im := testImport(s, 2)
		x.prepare(s, im)
		before := s.Mark()
		if checked, err := s.CheckImport(im), s.Import(t.Context(), im); !x.is(checked) || !x.is(err) || s.Mark() != before {
			t.Errorf("%s: %v, then %v; changed: %v", name, checked, err, s.Mark() != before)
		}
	}
}

// An import is cut off after each of its transactions. The server may have run, and changed, before it is repeated.
func TestImportInterrupted(t *testing.T) {
	const peers = 8*stepsPerWrite + 1 // more than one transaction holds
	for commits := 1; ; commits++ {
		s := withPool(t, openReplica(t, 0), "10.0.0.0/24")
		ctx, cancel := context.WithCancel(t.Context())
		left := commits
		s.Subscribe(func([]Ref) {
			if left--; left == 0 {
				cancel()
			}
		})
		im := testImport(s, peers)
		_ = s.Import(ctx, im)
		cancel()
		check(t, s.Barrier(t.Context()))
		if s.ImportState().Done {
			if commits < 4 || s.CountDevices() != peers {
				t.Errorf("done after %d commits, with %d devices", commits, s.CountDevices())
			}
			break
		}
		if s.CountDevices() > 0 {
			without, other := *im, *im
			without.Devices, other.PublicKey = im.Devices[1:], testKey(999)
			if s.CheckImport(&without) == nil || s.CheckImport(&other) == nil {
				t.Errorf("after %d commits: a device that the server lacks would stay", commits)
			}
		}
		im.Devices[0].Enabled = false
		check(t, s.Import(t.Context(), im))
		if must(s.Device(testKey(0))).Enabled || s.CountDevices() != peers || !s.ImportState().Done {
			t.Errorf("after %d commits: finished with %d devices", commits, s.CountDevices())
		}
	}
}

// Two gateways import different servers at once. One that has lost its key or an address must not report success.
func TestImportOvertaken(t *testing.T) {
	for name, otherIsLater := range map[string]bool{"the key": true, "an address": false} {
		a, b := withPool(t, openReplica(t, 0), "10.0.0.0/24"), openReplica(t, 1)
		converge(t, a, b)
		im, other := testImport(a, 1), testImport(b, 1)
		other.PrivateKey, other.Devices[0].Name, other.Devices[0].Key = model.Key{1: 8}, "other", testKey(9)
		other.PublicKey = PublicKeyOf(other.PrivateKey)
		if !otherIsLater {
			check(t, b.Import(t.Context(), other))
			time.Sleep(10 * time.Millisecond)
		}
		check(t, a.beginImport(t.Context(), im))
		if otherIsLater {
			time.Sleep(10 * time.Millisecond)
			check(t, b.Import(t.Context(), other))
		}
		converge(t, a, b)
		if err := a.endImport(t.Context(), im); !errors.Is(err, ErrDevicesChanged) {
			t.Errorf("lost %s: %v", name, err)
		}
	}
}

// An imported IPv6 prefix cannot grow, so further devices have IPv4 only.
func TestImportedIPv6Full(t *testing.T) {
	s := withPool(t, openReplica(t, 0), "10.0.0.0/24")
	im := testImport(s, 0)
	im.Pool, _ = must(s.Pool()).Fit(splitPrefixes([]byte("10.8.0.1/16 fd08::1/120")), nil)
	check(t, s.Import(t.Context(), im))
	want := make([]DesiredDevice, 256)
	for i := range want {
		want[i] = DesiredDevice{Name: fmt.Sprint("d", i), Key: testKey(i), Enabled: true}
	}
	check(t, s.ChooseAddresses(want))
	check(t, s.AddDevices(t.Context(), want))
	for _, d := range []model.Device{must(s.Device(testKey(255))), add(t, s, "last", testKey(256))} {
		if len(d.Addresses) != 1 || !d.Addresses[0].Is4() {
			t.Errorf("%s has %v", d.Name, d.Addresses)
		}
	}
	sound(t, s)
}
