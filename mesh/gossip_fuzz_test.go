package mesh

import (
	"log/slog"
	"net"
	"net/netip"
	"runtime"
	"slices"
	"testing"
	"time"

	"github.com/hashicorp/memberlist"

	"gatemesh/internal/gateway"
)

// gossiper is memberlist as [Mesh] configures it, without a network.
type gossiper struct {
	t       *transport
	limiter connLimiter
	list    *memberlist.Memberlist
}

func newGossiper(tb testing.TB) *gossiper {
	tb.Helper()
	keyring, err := memberlist.NewKeyring(nil, make([]byte, 32))
	if err != nil {
		tb.Fatal(err)
	}
	log := slog.New(slog.DiscardHandler)
	m := &Mesh{
		log:         log,
		limitedLog:  NewLimitedLog(log),
		self:        identity{id: gateway.ID{1}},
		gossipBoot:  2,
		addr:        netip.MustParseAddrPort("192.0.2.1:7946"),
		keyring:     keyring,
		peers:       map[gateway.ID]*peer{},
		gossipNodes: map[string]gossipNode{},
		idAt:        map[netip.AddrPort]gateway.ID{},
	}
	g := &gossiper{t: newTransport(&port{network: System, udp: noPackets{}}, m.addr, label(m.cfg.Cluster), func(netip.AddrPort) {})}
	m.transport = g.t
	cfg := m.gossipConfig(nil).MemberlistConfig
	cfg.Name = nodeName(m.self.id, m.gossipBoot)
	if g.list, err = memberlist.Create(cfg); err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(func() { _ = g.list.Shutdown() })
	return g
}

// noPackets is a UDP socket that discards packets.
type noPackets struct{ net.PacketConn }

func (noPackets) WriteTo(b []byte, _ net.Addr) (int, error) { return len(b), nil }

// give passes a stream with the bytes b to memberlist and waits until it is closed.
func (g *gossiper) give(b []byte) {
	ours, theirs := net.Pipe()
	s := &unauthenticatedConn{Conn: ours, from: netip.MustParseAddrPort("198.51.100.1:1"), limiter: &g.limiter}
	g.limiter.acquire(s)
	go func() {
		_, _ = theirs.Write(b)
		theirs.Close()
	}()
	if first, err := s.peek(); err != nil || first != hasLabel {
		s.Close()
		return
	}
	g.t.takeStream(s)
	for {
		g.limiter.mu.Lock()
		n := len(g.limiter.conns)
		g.limiter.mu.Unlock()
		if n == 0 {
			return
		}
		time.Sleep(20 * time.Microsecond)
	}
}

// Bytes from a sender without the gossip key change nothing and take little memory.
func FuzzUnauthenticatedGossip(f *testing.F) {
	head := append([]byte{hasLabel, 11}, label([16]byte{})...)
	f.Add(head)
	f.Add(append(append([]byte(nil), head...), 10, 0, 0xff, 0xff, 0xff, 1))        // a state of 16 MiB
	f.Add(append(append([]byte(nil), head...), 10, 0, 0, 0, 16, 1, 0, 0, 0, 0))    // encrypted, too short
	f.Add(append(append([]byte(nil), head...), 9, 0x82))                           // compressed, unencrypted
	f.Add(append(append([]byte(nil), head...), 6, 0x83, 0xa5, 'N', 'o', 'd', 'e')) // a push of nodes, unencrypted
	f.Add(append(append([]byte(nil), head...), append(head, 10, 0, 0, 0, 0)...))   // a label in a label
	f.Add(slices.Concat(head, streamHeader(encryptedMessage, 100, encryptionVersion), make([]byte, 99)))
	f.Add(slices.Concat(head, []byte{encryptionVersion}, make([]byte, 99)))
	f.Add([]byte{hasLabel, 0})
	f.Add([]byte{hasLabel, 255, 1, 2, 3})
	f.Add([]byte{0x16, 3, 1})
	g := newGossiper(f)
	f.Fuzz(func(t *testing.T, b []byte) {
		if len(b) > 64<<10 {
			return
		}
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		g.give(b)
		g.t.takeDatagram(b, &net.UDPAddr{IP: net.IPv4(198, 51, 100, 1)})
		runtime.ReadMemStats(&after)
		if n := after.TotalAlloc - before.TotalAlloc; n > 1<<20+16*uint64(len(b)) {
			t.Errorf("%d bytes were allocated for an input of %d, want at most 1 MiB and 16 times the input", n, len(b))
		}
		if n := g.list.NumMembers(); n != 1 {
			t.Errorf("memberlist has %d members, want only itself", n)
		}
	})
}
