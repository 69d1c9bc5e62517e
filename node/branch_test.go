package node_test

import (
	"errors"
	"net/netip"
	"testing"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

var (
	branchLANs  = []netip.Prefix{netip.MustParsePrefix("10.20.0.0/16"), netip.MustParsePrefix("fd20::/48")}
	branchHosts = []netip.Addr{netip.MustParseAddr("10.20.3.4"), netip.MustParseAddr("fd20::34")}
)

// speaksForLAN is a client that sends from branchHosts, and answers for them.
func speaksForLAN(_ *nodetest.Device, c *vpntest.ClientConfig) { c.Addresses = branchHosts }

func branchNetworks(prefixes ...netip.Prefix) []api.BranchNetwork {
	all := make([]api.BranchNetwork, len(prefixes))
	for i, p := range prefixes {
		all[i].Prefix = p
	}
	return all
}

func (f *fleet) openBetweenDevices() {
	succeeds(f.last().ChangeRules(f.t.Context(), api.RuleChange{Defaults: api.RuleDefaults{Devices: api.Allow}}))
}

func (f *fleet) setBehind(name string, networks ...netip.Prefix) {
	f.t.Helper()
	if _, err := f.last().ChangeDevice(f.t.Context(), name, api.DeviceChange{Networks: branchNetworks(networks...)}); err != nil {
		f.t.Fatal(err)
	}
	time.Sleep(250 * time.Millisecond)
}

// wantLAN pings from the LAN. In the other direction a gateway's host would answer for any address.
func (f *fleet) wantLAN(when string, reached bool, router, laptop *nodetest.Device) {
	f.t.Helper()
	for _, a := range succeeds(f.last().ShowDevice(f.t.Context(), laptop.Name)).Addresses {
		if got := router.Ping(netip.MustParseAddr(a), 100*time.Millisecond); got != reached {
			f.t.Errorf("%s: the LAN reaches %s: %v", when, a, got)
		}
	}
}

func TestBranch(t *testing.T) {
	t.Parallel()
	withFleet(t, "its LAN follows it", 4, 1, func(f *fleet) {
		f.openBetweenDevices()
		laptop, router := f.devices[0], f.Device(9, "br1", f.last(), f.last(), speaksForLAN)
		time.Sleep(3 * time.Second)
		if router.At(f.t, f.gateways...) == laptop.At(f.t, f.gateways...) {
			f.t.Fatal("one gateway serves both")
		}
		f.wantLAN("without networks", false, router, laptop)
		f.setBehind("br1", branchLANs...)
		f.wantLAN("with networks", true, router, laptop)
		f.setBehind("br1")
		f.wantLAN("after they were taken away", false, router, laptop)
		f.setBehind("br1", branchLANs...)

		if _, err := router.At(f.t, f.gateways...).Drain(f.t.Context(), api.Drain{}); err != nil {
			f.t.Fatal(err)
		}
		f.wantLAN("after a drain", true, router, laptop)
		time.Sleep(3 * time.Second)
		router.At(f.t, f.gateways...).Kill()
		time.Sleep(2 * time.Second)
		f.wantLAN("after a failover", true, router, laptop)
	})
	withFleet(t, "a packet for its LAN has it called", 1, 1, func(f *fleet) {
		f.openBetweenDevices()
		f.Internet.Down(netip.MustParseAddr("10.1.0.9"), true)
		router := f.Device(9, "br1", f.last(), f.last(), speaksForLAN, onlyAnswers)
		succeeds(f.last().ChangeDevice(f.t.Context(), "br1", api.DeviceChange{
			Networks: branchNetworks(branchLANs...), Details: api.Details{CallAt: new("10.1.0.9:7")},
		}))
		time.Sleep(time.Minute) // the calls that it gets unasked are over
		f.Internet.Down(router.Addr, false)
		time.Sleep(time.Minute)
		if router.At(f.t, f.gateways...) != nil {
			f.t.Fatal("it was called unasked")
		}
		f.devices[0].Ping(branchHosts[0], time.Second)
		f.wantLAN("after the call", true, router, f.devices[0])
	})
	withFleet(t, "it cannot send from a longer prefix of another", 1, 1, func(f *fleet) {
		f.openBetweenDevices()
		router := f.Device(9, "br1", f.last(), f.last(), speaksForLAN)
		f.setBehind("br1", branchLANs...)
		f.wantLAN("alone", true, router, f.devices[0])
		f.Enrol(f.last(), "br2") // it never connects
		f.setBehind("br2", netip.MustParsePrefix("10.20.3.0/24"), netip.MustParsePrefix("fd20::/64"))
		f.wantLAN("from the inner branch's addresses", false, router, f.devices[0])
		f.setBehind("br2", netip.MustParsePrefix("10.20.4.0/24"), netip.MustParsePrefix("fd20:0:0:1::/64"))
		f.wantLAN("from its own addresses", true, router, f.devices[0])
	})
	withFleet(t, "two have the same LAN", 2, 1, func(f *fleet) {
		f.openBetweenDevices()
		var routers []*nodetest.Device
		for i, mapped := range [][2]string{{"10.71.0.0/16", "fd71::/48"}, {"10.72.0.0/16", "fd72::/48"}} {
			name, networks := "shop"+mapped[1][2:4], branchNetworks(netip.MustParsePrefix(mapped[0]), netip.MustParsePrefix(mapped[1]))
			routers = append(routers, f.Device(8+i, name, f.last(), f.last(), speaksForLAN))
			networks[0].LAN, networks[1].LAN = branchLANs[0], branchLANs[1]
			succeeds(f.last().ChangeDevice(f.t.Context(), name, api.DeviceChange{Networks: networks}))
		}
		time.Sleep(3 * time.Second)
		f.wantLAN("the first", true, routers[0], f.devices[0])
		f.wantLAN("the second", true, routers[1], f.devices[0])
		for _, to := range []string{"10.72.3.4", "fd72::34"} {
			if !routers[0].Ping(netip.MustParseAddr(to), time.Second) {
				f.t.Errorf("no answer from %s", to)
			}
		}
	})
	withFleet(t, "only administrators make one", 1, 1, func(f *fleet) {
		ctx, g := api.WithCaller(f.t.Context(), api.Caller{Role: api.RoleOperator}), f.last()
		_, added := g.AddDevice(ctx, api.NewDevice{Name: "br1", PublicKey: newPublicKey(), Networks: branchNetworks(branchLANs...)})
		_, changed := g.ChangeDevice(ctx, f.devices[0].Name, api.DeviceChange{Networks: branchNetworks(branchLANs...)})
		for _, err := range []error{added, changed} {
			if e := (*api.Error)(nil); !errors.As(err, &e) || e.Code != api.Forbidden {
				f.t.Errorf("an operator gets %v", err)
			}
		}
	})
}
