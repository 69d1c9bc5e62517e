package mesh

import (
	"context"
	"net"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"
)

func connFrom(g *connLimiter, a netip.Addr) *unauthenticatedConn {
	return &unauthenticatedConn{from: netip.AddrPortFrom(a, 1), limiter: g}
}

// acquires reports whether a connection from a is admitted.
func (g *connLimiter) acquires(a netip.Addr) (*unauthenticatedConn, bool) {
	s := connFrom(g, a)
	ok, out := g.acquire(s)
	if out != nil {
		out.release()
	}
	return s, ok
}

func TestConnLimiterIsBounded(t *testing.T) {
	var g connLimiter
	one := netip.MustParseAddr("192.0.2.1")
	six := netip.MustParseAddr("2001:db8::1")
	var first *unauthenticatedConn
	for i := range maxUnauthenticatedPerIP {
		s, ok := g.acquires(one)
		if !ok {
			t.Fatalf("connection %d of one host is refused, want %d admitted", i+1, maxUnauthenticatedPerIP)
		}
		first = s
	}
	if _, ok := g.acquires(netip.MustParseAddr("::ffff:192.0.2.1")); ok {
		t.Error("a host at its limit is admitted under its IPv4-mapped address")
	}
	for range maxUnauthenticatedPerIP {
		g.acquires(six)
		six = six.Next()
	}
	if _, ok := g.acquires(six); ok {
		t.Error("an IPv6 host at its limit is admitted under another address of its /64")
	}
	first.release()
	first.release()
	if _, ok := g.acquires(one); !ok {
		t.Error("a host is still refused after one of its connections was released")
	}
	if _, ok := g.acquires(one); ok {
		t.Error("releasing one connection twice has freed two slots")
	}

	// New connections replace others, so a flood cannot lock them out.
	other := netip.MustParseAddr("198.51.100.1")
	for range 10 * maxUnauthenticated {
		if _, ok := g.acquires(other); !ok {
			t.Fatalf("the first connection of %v is refused during a flood", other)
		}
		other = other.Next()
		if n := len(g.conns); n > maxUnauthenticated {
			t.Fatalf("%d connections are tracked, want at most %d", n, maxUnauthenticated)
		}
		if n := len(g.perSource); n > maxUnauthenticated {
			t.Fatalf("%d sources are tracked, want at most %d", n, maxUnauthenticated)
		}
	}
}

// Connections from addresses of members have slots of their own.
func TestConnLimiterKeepsPlacesForPeers(t *testing.T) {
	peer := netip.MustParseAddr("192.0.2.9")
	g := connLimiter{isPeer: func(a netip.Addr) bool { return a == peer }}
	s, ok := g.acquires(peer)
	other := netip.MustParseAddr("198.51.100.1")
	for range 4 * maxUnauthenticated {
		g.acquires(other)
		other = other.Next()
	}
	if !ok || !s.fromPeer {
		t.Errorf("a member's connection is admitted: %t, and counted as a member's: %t, want both", ok, s.fromPeer)
	}
	if n := g.perSource[sourcePrefix(peer, true)]; n != 1 {
		t.Errorf("after a flood from elsewhere the member has %d slots, want 1", n)
	}
	for range maxUnauthenticatedPerIP - 1 {
		g.acquires(peer)
	}
	if _, ok := g.acquires(peer); ok {
		t.Error("a member's host is admitted beyond the limit of one source")
	}
}

// One host in an IPv6 LAN cannot lock out its neighbors, and a LAN may have many gateways.
func TestConnLimiterOfALAN(t *testing.T) {
	hostile, member := netip.MustParseAddr("2001:db8::bad:1"), netip.MustParseAddr("2001:db8::1")
	m := &Mesh{cfg: Config{KnownAddrs: func() []netip.AddrPort { return []netip.AddrPort{netip.AddrPortFrom(member, 7946)} }}}
	m.readKnownAddrs()
	g := connLimiter{isPeer: m.isPeerAddr}
	for range 2 * maxUnauthenticatedPerIP {
		g.acquires(hostile)
		hostile = hostile.Next()
	}
	var all []*unauthenticatedConn
	enter := func(a netip.Addr) {
		t.Helper()
		s, ok := g.acquires(a)
		if !ok {
			t.Fatalf("%s is kept out", a)
		}
		all = append(all, s)
	}
	enter(member)
	if n := len(g.conns); n != maxUnauthenticatedPerIP {
		t.Errorf("the hostile host has %d slots, want %d", n, maxUnauthenticatedPerIP)
	}
	for _, text := range []string{"fe80::1", "fd00::1"} {
		a := netip.MustParseAddr(text)
		for range 40 {
			enter(a)
			a = a.Next()
		}
		for range maxUnauthenticatedPerIP {
			g.acquires(a)
		}
		if _, ok := g.acquires(a); ok {
			t.Errorf("%s is admitted beyond the limit of one source", a)
		}
	}
	m.knownAddrs = nil // must not matter for connections that exist already
	for _, s := range all {
		s.release()
	}
	if n := len(g.perSource); n != 3 {
		t.Errorf("%d sources are still counted, want the 3 that have flooded: %v", n, g.perSource)
	}
}

func TestConnLimiterPacesHandshakes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const floods, perFlood = 3, 2000
		var g connLimiter
		admitted := 0
		began := time.Now()
		for range floods {
			done := make(chan bool)
			for range perFlood {
				go func() {
					done <- g.waitForHandshake(context.Background(), connFrom(&g, netip.MustParseAddr("192.0.2.1")))
				}()
			}
			for range perFlood {
				if <-done {
					admitted++
				}
			}
		}
		took := time.Since(began)
		least := handshakeBurst + 2*handshakeRate
		most := handshakeBurst + handshakeRate*int(1+took/time.Second)
		if admitted < least || admitted > most {
			t.Errorf("%d handshakes were admitted in %v, want %d to %d", admitted, took, least, most)
		}

		at := time.Now()
		if !g.waitForHandshake(context.Background(), &unauthenticatedConn{fromPeer: true, limiter: &g}) {
			t.Error("a member's handshake is refused after a flood")
		}
		if waited := time.Since(at); waited > 0 {
			t.Errorf("a member's handshake has waited %v, want 0", waited)
		}
	})
}

// zeros is a connection that sends zeros forever.
type zeros struct{ net.Conn }

func (zeros) Read(b []byte) (int, error) { return len(b), nil }
func (zeros) Close() error               { return nil }

// The bytes that memberlist reads before any key is proven are limited, for each stream and for all
// together.
func TestUnauthenticatedGossipIsBounded(t *testing.T) {
	var g connLimiter
	buf := make([]byte, 4096)
	total := 0
	var all []*unauthenticatedConn
	from := netip.MustParseAddr("192.0.2.1")
	for range 3 * gossipBytes / gossipStreamLimit {
		s, _ := g.acquires(from)
		from = from.Next()
		s.Conn = zeros{}
		s.first = streamHeader(encryptedMessage, gossipStreamLimit, encryptionVersion)
		s.limitGossip()
		stream := &gossipStream{Conn: s}
		n := 0
		for {
			k, err := stream.Read(buf)
			n += k
			if err != nil {
				break
			}
		}
		if n > gossipStreamLimit+len(buf) {
			t.Fatalf("%d bytes were read from one stream, want at most about %d", n, gossipStreamLimit)
		}
		total += n
		all = append(all, s)
	}
	if total < gossipBytes || total > gossipBytes+gossipStreamLimit {
		t.Errorf("%d bytes were read from all streams, want %d to %d", total, gossipBytes, gossipBytes+gossipStreamLimit)
	}
	for _, s := range all {
		s.Close()
		s.Close()
	}
	if n := g.strangerBytes.Load(); n != 0 {
		t.Errorf("%d bytes of closed streams still count, want 0", n)
	}

	// A TLS connection has a limit of its own.
	s := &unauthenticatedConn{Conn: zeros{}, limiter: &g}
	s.limit(helloBytes)
	for n := 0; ; {
		k, err := s.Read(buf)
		n += k
		if err != nil {
			break
		}
		if n > helloBytes+len(buf) {
			t.Fatalf("%d bytes were read before a hello, want at most about %d", n, helloBytes)
		}
	}
}

// Strangers that have used up gossipBytes do not keep a member's stream from being read.
func TestGossipOfMembersIsCountedSeparately(t *testing.T) {
	peer, stranger := netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("192.0.2.2")
	g := connLimiter{isPeer: func(a netip.Addr) bool { return a == peer }}
	buf := make([]byte, gossipStreamLimit)
	t.Cleanup(func() {
		if n := g.peerBytes.Load(); n != 0 {
			t.Errorf("%d bytes of closed streams still count", n)
		}
	})
	read := func(from netip.Addr) error {
		s, _ := g.acquires(from)
		t.Cleanup(func() { s.Close() })
		s.Conn = zeros{}
		s.limitGossip()
		_, err := s.Read(buf)
		return err
	}
	for _, from := range []netip.Addr{stranger, peer} {
		for i := range gossipBytes / gossipStreamLimit {
			if err := read(from); err != nil {
				t.Fatalf("stream %d from %v: %v", i, from, err)
			}
		}
		if read(from) == nil {
			t.Errorf("more than gossipBytes were read from %v", from)
		}
	}
}
