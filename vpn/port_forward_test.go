package vpn

import (
	"net/netip"
	"testing"
	"time"

	"gatemesh/vpn/filter"
)

// The host forwards port 88 of its public address to port 80 of the server.
func TestPortForward(t *testing.T) {
	const public, client, server, guest, distant = "203.0.113.1", "10.0.0.2", "10.0.0.3", "10.0.0.4", "10.0.0.5"
	single := func(a string) netip.Prefix { return netip.MustParsePrefix(a + "/32") }
	e := newStoppedEngine(t)
	peers := map[string]*peer{}
	for _, a := range []string{client, server, guest} {
		peers[a], _ = addSession(t, e, netip.MustParseAddr(a))
	}
	self, far := PartnerID{1}, PartnerID{2}
	e.SetDeviceRoutes(DeviceRoute{[]netip.Prefix{single(distant)}, far})
	policy := openPolicy()
	policy.BetweenDevices = false
	policy.Guarded = []netip.AddrPort{netip.MustParseAddrPort(public + ":7443")}
	policy.Sets = []filter.Set{{Prefixes: []netip.Prefix{single(client), single(server), single(distant)}}}
	policy.Rules = []filter.Rule{{}}
	e.SetFilter(filter.Compile(policy), false)

	now := e.now()
	host := hop{kind: toTUN}
	forged := hop{kind: badSource}
	byTrunk := hop{kind: toTrunk, trunk: e.trunkTo(far)}
	to := func(a string) hop { return hop{kind: toPeer, peer: peers[a]} }
	check := func(what string, from origin, src string, srcPort byte, dst string, dstPort byte, want hop) {
		t.Helper()
		var p filter.Packet
		p.Parse(udpPacket(src, dst, srcPort, dstPort, 0))
		var got hop
		switch from {
		case ofDevice:
			got = e.fromDevice(peers[src], &p, now)
		case ofTrunk:
			got = e.fromGateway(byTrunk.trunk, &p, now)
		case ofHost:
			got = e.fromHost(&p, now)
		}
		if got != want {
			t.Errorf("%s: the next hop is %+v, want %+v", what, got, want)
		}
	}
	check("a packet for another host", ofDevice, client, 1, "192.0.2.9", 88, host)
	check("that host poses as the client", ofHost, client, 1, server, 80, forged)
	check("the request", ofDevice, client, 1, public, 88, host)
	check("another source port", ofHost, client, 2, server, 80, forged)
	check("another source", ofHost, distant, 1, server, 80, forged)
	check("the translated request", ofHost, client, 1, server, 80, to(server))
	check("the reply", ofDevice, server, 80, client, 1, host)
	check("the translated reply", ofHost, public, 88, client, 1, to(client))
	check("a reply that the host has not translated", ofHost, server, 80, client, 1, forged)
	now += 2 * time.Second
	check("a late copy of the request", ofHost, client, 1, server, 80, forged)
	check("a direct request from the same port", ofDevice, client, 1, server, 80, to(server))
	check("its reply", ofDevice, server, 80, client, 1, to(client))

	check("the request of a guest", ofDevice, guest, 1, public, 88, host)
	check("no rule allows it", ofHost, guest, 1, server, 80, hop{})

	check("a distant client", ofTrunk, distant, 1, public, 88, host)
	check("its translated request", ofHost, distant, 1, server, 80, to(server))
	check("the reply to it", ofDevice, server, 80, distant, 1, host)

	check("a request for a distant server", ofDevice, client, 3, public, 88, host)
	check("translated for that server", ofHost, client, 3, distant, 80, byTrunk)
	check("that server's reply", ofTrunk, distant, 80, client, 3, host)

	e.SetExits(Exits{
		Self:     self,
		Networks: []Network{{Prefix: single(public), Exits: []PartnerID{far}}},
		Gateways: map[PartnerID]Exit{self: {State: ExitUp}, far: {State: ExitUp}},
	})
	check("a request at a distant exit", ofDevice, client, 4, public, 88, byTrunk)
	check("this host has not seen it", ofHost, client, 4, server, 80, forged)
	check("translated by that exit", ofTrunk, client, 4, server, 80, to(server))
	check("the reply returns to that exit", ofDevice, server, 80, client, 4, byTrunk)
	check("a direct request beside it", ofDevice, client, 4, server, 81, to(server))
	check("the direct reply", ofDevice, server, 81, client, 4, to(client))
	now += 2 * time.Minute
	check("a datagram for the pinned port", ofDevice, server, 82, client, 4, byTrunk)
	now += 2 * time.Minute
	check("which has not renewed the pin", ofDevice, server, 82, client, 4, to(client))

	policy.Branches = []netip.Prefix{single(distant)}
	e.SetFilter(filter.Compile(policy), false)
	check("a request from a branch", ofTrunk, distant, 5, public, 88, host)
	check("a neighbour of the host may have that address", ofHost, distant, 5, server, 80, forged)
}
