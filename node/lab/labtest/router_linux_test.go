//go:build lab

package labtest

import (
	"net"
	"net/netip"
	"testing"
	"time"

	"github.com/vishvananda/netlink"
)

// Each router maps, filters and forgets as its kind says.
func TestLabRouters(t *testing.T) {
	for kind, want := range map[Router]struct{ filters, random, translates bool }{
		NoRouter:  {},
		PortKept:  {filters: true, translates: true},
		Symmetric: {filters: true, translates: true, random: true},
		Carrier:   {filters: true, translates: true, random: true},
		FullCone:  {translates: true},
		Firewall:  {filters: true},
		OpenInput: {filters: true, translates: true},
	} {
		t.Run(string(kind), func(t *testing.T) {
			lab := New(t)
			home := lab.Home("home", kind)
			server := lab.Node("server", Internet, 1)
			device := home.ListenUDP(netip.AddrPortFrom(netip.IPv4Unspecified(), 4000))
			anyPort := netip.AddrPortFrom(server.Addr, 0)
			first, second, stranger := server.ListenUDP(anyPort), server.ListenUDP(anyPort), server.ListenUDP(anyPort)
			seenBy := func(c *net.UDPConn) netip.AddrPort {
				return pass(t, "a question", device, c, c.LocalAddr().(*net.UDPAddr).AddrPort(), true)
			}
			at := seenBy(first)
			if at.Addr() != home.Outside.Addr {
				t.Errorf("the server sees the device at %v, want %v", at.Addr(), home.Outside.Addr)
			}
			if (home.Addr != at.Addr()) != want.translates {
				t.Errorf("the server sees %v as %v; want a translation: %v", home.Addr, at.Addr(), want.translates)
			}
			if other := seenBy(second); (at.Port() != 4000 || other != at) != want.random {
				t.Errorf("two servers see port 4000 as %v and %v; want random ports: %v", at, other, want.random)
			}
			pass(t, "an answer", first, device, at, true)
			pass(t, "a stranger", stranger, device, at, !want.filters)
			if other := seenBy(stranger); !want.random && (other != at) != (kind == OpenInput) {
				t.Errorf("the device is seen as %v, and as %v by a server that sent first; only OpenInput may change the port", at, other)
			}
			checkTimeouts(t, home)
			home.RestartRouter()
			pass(t, "an answer after a restart", first, device, at, !want.filters)
		})
	}
}

// pass sends a datagram, checks whether it arrives, and returns from where it came.
func pass(t *testing.T, what string, from, to *net.UDPConn, addr netip.AddrPort, arrives bool) netip.AddrPort {
	t.Helper()
	if _, err := from.WriteToUDPAddrPort([]byte(what), addr); err != nil {
		t.Fatal(err)
	}
	limit := 50 * time.Millisecond
	if arrives {
		limit = runLimit
	}
	if err := to.SetReadDeadline(time.Now().Add(limit)); err != nil {
		t.Fatal(err)
	}
	_, source, err := to.ReadFromUDPAddrPort(make([]byte, 64))
	if (err == nil) != arrives {
		t.Errorf("%s arrives: %v, want %v", what, err == nil, arrives)
	}
	return source
}

// checkTimeouts reads how long the routers will keep their UDP flows.
func checkTimeouts(t *testing.T, home *Home) {
	t.Helper()
	for _, r := range home.routers {
		flows, err := r.nl.ConntrackTableList(netlink.ConntrackTable, netlink.FAMILY_V4)
		if err != nil || len(flows) == 0 {
			t.Errorf("%s tracks %d flows, %v; want some", r.Name, len(flows), err)
		}
		for _, f := range flows {
			if f.TimeOut > 30 {
				t.Errorf("%s keeps %v for %d s, want at most 30", r.Name, f, f.TimeOut)
			}
		}
		// A flow gets this timeout when it is two seconds old.
		if s := r.Run("cat", "/proc/sys/net/netfilter/nf_conntrack_udp_timeout_stream"); s != "30\n" {
			t.Errorf("%s keeps lasting flows for %q s, want 30", r.Name, s)
		}
	}
}
