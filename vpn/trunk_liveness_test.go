package vpn_test

import (
	"net/netip"
	"slices"
	"sync"
	"testing"
	"time"

	"gatemesh/vpn"
	"gatemesh/vpn/vpntest"
)

// A gateway that the mesh has given up replies at its second address, and only while it may send to devices. Recorded
// replies, and replies that were held back, do not make it seem alive.
func TestLiveness(t *testing.T) {
	bubble(t, func(t *testing.T, w *world) {
		a, b := w.site(1), w.site(2)
		addrs := []netip.AddrPort{netip.MustParseAddrPort("192.0.2.99:1"), b.addr}
		a.SetTrunks(vpn.Trunk{ID: b.id, Key: b.public, Addrs: addrs, Secrets: a.secrets})
		b.SetTrunks(vpn.Trunk{ID: a.id, Key: a.public, Secrets: b.secrets})
		var mu sync.Mutex
		var recorded []vpntest.Datagram
		w.net.Tap(func(d vpntest.Datagram) {
			mu.Lock()
			defer mu.Unlock()
			if d.From == b.addr {
				recorded = append(recorded, d)
			}
		})
		want := func(when string, want vpn.Liveness) {
			t.Helper()
			time.Sleep(100 * time.Millisecond)
			if got := vpn.Liveness(a.says.Swap(0)); got != want {
				t.Errorf("%s: %d, want %d", when, got, want)
			}
			time.Sleep(time.Second)
		}
		a.AskLiveness(b.id)
		want("it serves no devices", vpn.NoReply)
		b.SetLiveness(vpn.TakingOver)
		a.AskLiveness(b.id)
		want("it serves", vpn.TakingOver)

		w.net.Deafen(a.addr.Addr(), true)
		a.AskLiveness(b.id)
		want("the reply is held back", vpn.NoReply)
		w.net.Deafen(a.addr.Addr(), false)
		b.SetSendDeadline(time.Time{})
		a.AskLiveness(b.id)
		mu.Lock()
		replay := slices.Clone(recorded)
		mu.Unlock()
		for _, d := range replay {
			w.net.Send(netip.MustParseAddrPort("203.0.113.9:1"), d.To, d.Payload)
		}
		want("it is fenced, and all its datagrams come again", vpn.NoReply)
	})
}
