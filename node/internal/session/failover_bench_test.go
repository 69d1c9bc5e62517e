package session

import (
	"crypto/rand"
	"encoding/binary"
	"log/slog"
	"net/netip"
	"testing"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/peers"
	"gatemesh/vpn"
	"gatemesh/vpn/vpntest"
)

// BenchmarkTakeOver is the death of a gateway with 10,000 devices, as its one successor sees it: the claims, their
// delta for the others, and the takeover of all sessions with a message to each device. One op is all of it.
func BenchmarkTakeOver(b *testing.B) {
	const devices = 10_000
	log := slog.New(slog.DiscardHandler)
	self, dead := gateway.ID{1}, gateway.ID{2}
	store, err := cluster.Open(cluster.Config{Node: self, Log: log})
	if err != nil {
		b.Fatal(err)
	}
	defer store.Close()
	var keys [devices]cluster.Key
	for i := range keys {
		_, keys[i] = vpntest.NewKey()
	}
	for b.Loop() {
		b.StopTimer()
		m := newTestManager(b, self, store, log)
		g := m.engine
		before := m.table.Digest()
		sessions := make([]placement.Session, devices)
		for i, k := range keys {
			at := netip.AddrPortFrom(netip.AddrFrom4([4]byte{10, 1, byte(i >> 8), byte(i)}), 4000)
			sessions[i] = placement.Session{Device: k, Owner: dead, Endpoint: at, Handshake: time.Now(), Index: uint32(i + 1)}
			if _, err := g.Import(export(g.Incarnation(), k, uint32(i+1), uint64(i+1), at)); err != nil {
				b.Fatal(err)
			}
		}
		b.StartTimer()
		m.takeOver(sessions, api.MoveFailover)
		for _, err := range m.table.Delta(before) {
			if err != nil {
				b.Fatal(err)
			}
		}
		b.StopTimer()
		if got := len(m.table.OwnedBy(self)); got != devices || len(m.ownership) != 0 {
			b.Fatalf("%d claimed, %d in other states", got, len(m.ownership))
		}
		g.Close()
		b.StartTimer()
	}
	b.ReportMetric(float64(b.Elapsed().Milliseconds())/float64(b.N), "ms/10k")
}

// newTestManager returns a Manager with an engine that does not run, in a mesh without members.
func newTestManager(tb testing.TB, self gateway.ID, store *cluster.Store, log *slog.Logger) *Manager {
	private, _ := vpntest.NewKey()
	g, err := vpn.New(vpn.Config{
		PrivateKey: private, Bind: vpntest.NewInternet(1).Bind(netip.MustParseAddr("10.0.0.1")), TUN: vpntest.NewTUN(0),
		Lookup: func(k vpn.Key) (vpn.Device, bool) { return vpn.Device{Key: k}, true }, Log: log,
	})
	if err != nil {
		tb.Fatal(err)
	}
	g.SetSendDeadline(time.Now().Add(time.Hour))
	m := New(Config{
		TookOver: func([]cluster.Key) {},
		Self:     self, Store: store, Peers: new(peers.Tracker), Now: time.Now, Log: log,
		Offer:        func() (int, bool) { return 10_000, false },
		Silenced:     func() bool { return false },
		EventsWanted: func() bool { return false },
	})
	m.engine, m.mesh = g, new(mesh.Mesh)
	return m
}

// export is a session of one keypair, in the engine's format.
func export(to uint64, device cluster.Key, index uint32, number uint64, at netip.AddrPort) []byte {
	le := binary.LittleEndian
	b := append(make([]byte, 0, 195), 1, 1)
	b = le.AppendUint64(b, to)
	b = le.AppendUint64(b, 99)
	b = le.AppendUint64(b, number)
	b = append(b, device[:]...)
	b = append(b, make([]byte, 24)...)
	a := at.Addr().As4()
	b = append(append(b, 4), a[:]...)
	b = append(b, make([]byte, 12)...)
	b = le.AppendUint16(b, at.Port())
	var secrets [64]byte
	_, _ = rand.Read(secrets[:]) // never fails, crypto/rand
	b = append(b, secrets[:]...)
	b = le.AppendUint32(b, index)
	b = le.AppendUint32(b, index)
	b = le.AppendUint32(b, 1000)
	b = append(b, 0, 1)
	b = le.AppendUint64(b, 1<<55)
	return le.AppendUint64(b, 0)
}
