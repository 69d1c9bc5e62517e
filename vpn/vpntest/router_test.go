package vpntest

import (
	"net/netip"
	"testing"
	"testing/synctest"
	"time"
)

func TestRouter(t *testing.T) {
	for _, kind := range []NAT{PortKept, Symmetric, FullCone} {
		t.Run(string(kind), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := NewInternet(1)
				router := n.Router(hostA, kind)
				device, received := socket(t, n, netip.AddrPortFrom(hostA, 7))
				var outside netip.AddrPort
				n.Tap(func(d Datagram) { outside = d.From })
				seenBy := func(to netip.AddrPort) netip.AddrPort {
					if err := device.Send([][]byte{{1}}, &Endpoint{AddrPort: to}); err != nil {
						t.Fatal(err)
					}
					return outside
				}
				check := func(what string, from, to netip.AddrPort, want bool) {
					n.Send(from, to, []byte{1})
					if got := len(received()) == 1; got != want {
						t.Errorf("%s gets in: %v, want %v", what, got, want)
					}
				}
				first, second := netip.AddrPortFrom(hostB, 1), netip.AddrPortFrom(hostB, 2)
				at := seenBy(first)
				check("an answer", first, at, true)
				check("a stranger", second, at, kind == FullCone)
				if other := seenBy(second); (other != at) != (kind == Symmetric) {
					t.Errorf("two destinations see the sources %v and %v, want different sources only if symmetric", at, other)
				}
				if again := seenBy(first); again != at {
					t.Errorf("the first destination now sees the source %v, want still %v", again, at)
				}
				time.Sleep(29 * time.Second)
				check("an answer after 29 s", first, at, true)
				time.Sleep(time.Second)
				check("an answer after 30 s", first, at, false)
				at = seenBy(first)
				router.Restart()
				check("an answer after a restart", first, at, false)
			})
		})
	}
}

// A client that is configured for one address gets an initiation from another address.
func TestRoaming(t *testing.T) {
	for _, roaming := range []Roaming{Follows, FixedEndpoint, ConnectedSocket} {
		synctest.Test(t, func(t *testing.T) {
			n := NewInternet(1)
			private, public := NewKey()
			callerPrivate, callerPublic := NewKey()
			_, backup := NewKey()
			c := NewClient(t, ClientConfig{
				Bind: n.Bind(hostA), Port: 1, PrivateKey: private, PeerKey: callerPublic, Roaming: roaming,
				Endpoint: netip.AddrPortFrom(hostB, 1), BackupPeers: []BackupPeer{{backup, netip.AddrPortFrom(hostB, 3)}},
			})
			NewClient(t, ClientConfig{
				Bind: n.Bind(hostB), Port: 2, PrivateKey: callerPrivate, PeerKey: public, Endpoint: netip.AddrPortFrom(hostA, 1),
			}).Handshake(t)
			synctest.Wait()
			s := c.Peer(t)
			if heard, want := s.RxBytes > 0, roaming != ConnectedSocket; heard != want {
				t.Errorf("roaming %d: the client has received the initiation: %v, want %v", roaming, heard, want)
			}
			if moved, want := s.Endpoint.Port() != 1, roaming == Follows; moved != want {
				t.Errorf("roaming %d: the client has changed its endpoint: %v, want %v", roaming, moved, want)
			}
			if s := c.PeerOf(t, backup); s.Endpoint.Port() != 3 || s.TxBytes == 0 {
				t.Errorf("roaming %d: the backup peer is %+v, want bytes sent to port 3", roaming, s)
			}
		})
	}
}
