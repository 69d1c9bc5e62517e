package vpn_test

import (
	"context"
	"net/netip"
	"testing"
	"time"

	"golang.zx2c4.com/wireguard/conn"

	"gatemesh/vpn"
	"gatemesh/vpn/vpntest"
)

// streamFrom opens a stream, and joins it to a UDP address that stands for the connection. There a stock client can use it.
func (w *world) streamFrom(g *gateway, source string, at, device netip.AddrPort) *vpn.Stream {
	s := g.OpenStream(netip.MustParseAddrPort(source), func(datagrams [][]byte) {
		for _, d := range datagrams {
			w.net.Send(at, device, d)
		}
	})
	bind := w.net.Bind(at.Addr())
	receive, _, err := bind.Open(at.Port())
	if err != nil {
		w.t.Fatal(err)
	}
	context.AfterFunc(w.t.Context(), func() { _ = bind.Close() })
	go func() {
		buffers := [][]byte{make([]byte, 2048)}
		sizes := []int{0}
		from := []conn.Endpoint{nil}
		for {
			if _, err := receive[0](buffers, sizes, from); err != nil {
				return
			}
			s.Receive([][]byte{buffers[0][:sizes[0]:sizes[0]]})
		}
	}()
	return s
}

var (
	streamAt     = netip.MustParseAddrPort("198.18.0.1:443")
	streamDevice = netip.MustParseAddrPort("203.0.0.1:40000") // client 1
)

func TestStreamCarriesASession(t *testing.T) {
	for source, want := range map[string]string{
		"198.51.100.7:5000":          "198.51.100.7:5000/tcp",
		"[2001:db8:1:2ff::abc]:5000": "[2001:db8:1:2ff::]:5000/tcp",
	} {
		onBothPaths(t, func(t *testing.T, w *world) {
			g := w.gateway("192.0.2.1")
			s := w.streamFrom(g, source, streamAt, streamDevice)
			sameSource := g.OpenStream(netip.MustParseAddrPort(source), func([][]byte) { t.Error("sent to another connection") })
			if s.InUse() {
				t.Error("InUse = true before a session, want false")
			}
			c := w.client(1, streamAt)
			c.ping(t)
			if got := vpn.AddrText(g.mustSession(t, c).Endpoint); got != want {
				t.Errorf("the endpoint is %s, want %s", got, want)
			}
			if !s.InUse() {
				t.Error("InUse = false for the session's stream")
			}
			if sameSource.InUse() {
				t.Error("InUse = true for another stream from the same source")
			}
			s.Close()
			if g.reach(c, time.Second) {
				t.Error("a packet has left by the closed stream")
			}
			if n := w.dataFrom(g.addr.Addr()); n > 0 {
				t.Errorf("%d messages have left by UDP, want none", n)
			}
			g.nothingRefused(t)
		})
	}
}

func TestStreamOpensNoBackupPeer(t *testing.T) {
	bubbleOn(t, []string{"portable"}, func(t *testing.T, w *world) {
		private, public := vpntest.NewKey()
		g := w.gateway("192.0.2.1", func(c *vpn.Config) { c.GatewayKey = private })
		w.streamFrom(g, "198.51.100.7:5000", streamAt, streamDevice)
		time.Sleep(time.Second)
		for i, at := range []netip.AddrPort{streamAt, g.addr} {
			c := w.client(i+1, g.addr, func(c *vpntest.ClientConfig, _ *vpn.Device) {
				c.BackupPeers = []vpntest.BackupPeer{{Key: public, Endpoint: at}}
			})
			time.Sleep(6 * time.Second)
			if _, open := g.BackupPeer(c.key); open != (at == g.addr) {
				t.Errorf("a backup peer that dials %v is open: %v, want only the one that dials %v", at, open, g.addr)
			}
		}
		g.WantCounters(t, "after one backup peer by a stream and one by UDP", vpn.Counters{"BackupPeerResponses": 1})
	})
}
