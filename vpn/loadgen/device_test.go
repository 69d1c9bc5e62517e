package loadgen_test

import (
	"bytes"
	"context"
	"encoding/binary"
	"net"
	"net/netip"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"golang.zx2c4.com/wireguard/conn"
	"golang.zx2c4.com/wireguard/device"

	"gatemesh/vpn/loadgen"
	"gatemesh/vpn/vpntest"
)

var (
	serverAt = netip.MustParseAddrPort("192.0.2.1:51820")
	deviceAt = netip.MustParseAddrPort("192.0.2.2:4000")
	backupAt = netip.MustParseAddrPort("192.0.2.3:51820")
	serverIP = netip.MustParseAddr("10.0.0.1")
	deviceIP = netip.MustParseAddr("10.0.0.2")
)

// Types of WireGuard's messages.
const (
	initiation = device.MessageInitiationType
	response   = device.MessageResponseType
	transport  = device.MessageTransportType
)

// socket makes a Bind a loadgen.Conn.
type socket struct {
	*vpntest.Bind
	receive conn.ReceiveFunc
}

func (s socket) ReadFromUDPAddrPort(b []byte) (int, netip.AddrPort, error) {
	sizes, from := make([]int, 1), make([]conn.Endpoint, 1)
	if _, err := s.receive([][]byte{b}, sizes, from); err != nil {
		return 0, netip.AddrPort{}, err
	}
	return sizes[0], from[0].(*vpntest.Endpoint).AddrPort, nil
}

func (s socket) WriteToUDPAddrPort(b []byte, to netip.AddrPort) (int, error) {
	return len(b), s.Send([][]byte{b}, &vpntest.Endpoint{AddrPort: to})
}

// pair is a device whose peers are wireguard-go's.
type pair struct {
	*loadgen.Device
	internet       *vpntest.Internet
	server, backup *vpntest.Client
	serverBind     *vpntest.Bind
	serverKey      [32]byte
	received       atomic.Int32
	handshakes     [2]atomic.Int32 // by peer

	mu   sync.Mutex
	seen []sighting
}

type sighting struct {
	vpntest.Datagram
	at time.Time
}

func withPair(t *testing.T, keepalive time.Duration, test func(*testing.T, *pair)) {
	synctest.Test(t, func(t *testing.T) {
		p := &pair{internet: vpntest.NewInternet(1)}
		key := loadgen.NewKeyPair()
		preshared := [32]byte{1, 2, 3}
		p.internet.SetFaults(vpntest.Faults{Latency: time.Millisecond})
		p.internet.Tap(func(d vpntest.Datagram) {
			p.mu.Lock()
			defer p.mu.Unlock()
			p.seen = append(p.seen, sighting{d, time.Now()})
		})
		cfg := loadgen.Config{Key: key, PresharedKey: preshared, Keepalive: keepalive, Receive: func([]byte) { p.received.Add(1) }}
		cfg.Handshake = func(peer int) { p.handshakes[peer].Add(1) }
		stock := func(bind *vpntest.Bind, at netip.AddrPort) *vpntest.Client {
			private, public := vpntest.NewKey()
			cfg.Peers = append(cfg.Peers, loadgen.Peer{Key: public, Endpoint: at})
			return vpntest.NewClient(t, vpntest.ClientConfig{
				Bind: bind, Port: at.Port(), PrivateKey: private, PeerKey: key.Public, PresharedKey: preshared, Addresses: []netip.Addr{serverIP},
			})
		}
		p.serverBind = p.internet.Bind(serverAt.Addr())
		p.server = stock(p.serverBind, serverAt)
		p.backup = stock(p.internet.Bind(backupAt.Addr()), backupAt)
		defer p.server.Close()
		defer p.backup.Close()
		p.serverKey = cfg.Peers[0].Key
		bind := p.internet.Bind(deviceAt.Addr())
		receive, _, err := bind.Open(deviceAt.Port())
		if err == nil {
			p.Device, err = loadgen.New(socket{bind, receive[0]}, cfg)
		}
		if err != nil {
			t.Fatal(err)
		}
		ctx, stop := context.WithCancel(t.Context())
		ended := make(chan error)
		go func() { ended <- p.Run(ctx) }()
		defer func() {
			stop()
			if err := <-ended; err != nil {
				t.Errorf("Run = %v, want nil", err)
			}
		}()
		test(t, p)
	})
}

// ping reports whether exactly one answer comes.
func (p *pair) ping() bool {
	before := p.received.Load()
	p.Send(vpntest.EchoRequest(deviceIP, serverIP, 1, 1, []byte("odd")))
	time.Sleep(100 * time.Millisecond)
	return p.received.Load() == before+1
}

func (p *pair) sent(from, to netip.AddrPort, kind int) []sighting {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(p.seen), func(s sighting) bool { return s.From != from || s.To != to || s.Type() != kind })
}

func TestRekeysWithoutLoss(t *testing.T) {
	withPair(t, 25*time.Second, func(t *testing.T, p *pair) {
		if p.ping() || len(p.seen) > 0 {
			t.Fatal("the device sends before Up")
		}
		p.Up(nil)
		for i := range 610 {
			if !p.ping() {
				t.Fatalf("ping %d is lost", i)
			}
			time.Sleep(900 * time.Millisecond)
		}
		if s := p.Stats(); s != (loadgen.Stats{Handshakes: 6}) {
			t.Errorf("after 610 s, Stats() = %+v, want only 6 handshakes, one every 120 s", s)
		}
		if first, backup := p.handshakes[0].Load(), p.handshakes[1].Load(); first != 6 || backup != 5 {
			t.Errorf("%d and %d handshakes were reported, want 6 and 5", first, backup)
		}
		// The backup peer gets a keepalive every 25 s, and the first after 120 s sets a rekey off.
		if initiations, keepalives := len(p.sent(deviceAt, backupAt, initiation)), len(p.sent(deviceAt, backupAt, transport)); initiations != 5 || keepalives != 25+4 {
			t.Errorf("%d initiations and %d keepalives to the backup peer, want 5 and 29", initiations, keepalives)
		}
	})
}

func TestRetriesEveryFiveSeconds(t *testing.T) {
	withPair(t, 0, func(t *testing.T, p *pair) {
		p.internet.Down(serverAt.Addr(), true)
		p.Up(vpntest.EchoRequest(deviceIP, serverIP, 1, 1, nil))
		time.Sleep(12 * time.Second)
		p.internet.Down(serverAt.Addr(), false)
		time.Sleep(time.Minute)
		initiations := p.sent(deviceAt, serverAt, initiation)
		if len(initiations) != 4 || p.Stats().Retries != 3 {
			t.Fatalf("the device has sent %d initiations and counts %d retries, want 4 and 3", len(initiations), p.Stats().Retries)
		}
		if n := p.received.Load(); n != 1 {
			t.Fatalf("the queued ping got %d answers, want 1", n)
		}
		for i := range 3 {
			if gap := initiations[i+1].at.Sub(initiations[i].at); gap < 5*time.Second || gap > 5334*time.Millisecond {
				t.Errorf("%v between initiations, want 5 s plus up to 334 ms", gap)
			}
		}
		if m := p.sent(deviceAt, serverAt, transport); len(m) != 2 || m[1].at.Sub(m[0].at).Round(time.Second) != 10*time.Second {
			t.Errorf("%d messages, want the ping, and a keepalive 10 s after its answer", len(m))
		}

		p.internet.Down(serverAt.Addr(), true)
		p.ping()
		at := time.Now()
		time.Sleep(5 * time.Minute)
		initiations = p.sent(deviceAt, serverAt, initiation)[4:]
		if len(initiations) != 20 || initiations[0].at.Sub(at).Round(time.Second) != 15*time.Second {
			t.Errorf("%d initiations, want 20 from 15 s after the ping", len(initiations))
		}
	})
}

func TestUsesCookie(t *testing.T) {
	withPair(t, 0, func(t *testing.T, p *pair) {
		var checker device.CookieChecker
		checker.Init(p.serverKey)
		p.internet.Cut(serverAt.Addr(), deviceAt.Addr(), true)
		p.Up(vpntest.EchoRequest(deviceIP, serverIP, 1, 1, nil))
		first := p.sent(deviceAt, serverAt, initiation)[0].Payload
		source := []byte("source")
		reply, err := checker.CreateReply(first, binary.LittleEndian.Uint32(first[4:]), source)
		m, err2 := binary.Append(nil, binary.LittleEndian, reply)
		if err != nil || err2 != nil {
			t.Fatal(err, err2)
		}
		p.internet.Send(backupAt, deviceAt, m)
		time.Sleep(4 * time.Second)
		if n := len(p.sent(deviceAt, serverAt, initiation)); n != 1 || p.Stats().Cookies != 1 {
			t.Fatalf("4 s after a cookie reply there are %d initiations and %d cookies, want 1 of each", n, p.Stats().Cookies)
		}
		time.Sleep(2 * time.Second)
		if second := p.sent(deviceAt, serverAt, initiation)[1].Payload; checker.CheckMAC2(first, source) || !checker.CheckMAC2(second, source) {
			t.Error("only the second initiation should have the cookie")
		}
	})
}

func TestAnswersInitiationAndRoams(t *testing.T) {
	withPair(t, 0, func(t *testing.T, p *pair) {
		p.Up(nil)

		// The server moves, and initiates from its new address.
		moved := netip.MustParseAddrPort("192.0.2.9:9")
		attacker := netip.MustParseAddrPort("192.0.2.66:66")
		p.serverBind.Move(moved)
		p.server.SetEndpoint(t, deviceAt)
		p.server.Ping(deviceIP, time.Second)
		if n := p.received.Load(); n != 1 {
			t.Fatalf("the device has received %d packets, want the server's ping", n)
		}
		if !p.ping() {
			t.Fatal("the device does not reach the server at its new address")
		}
		if n := p.Stats().Handshakes; n != 1 {
			t.Fatalf("the device counts %d handshakes, want 1", n)
		}
		if n := len(p.sent(deviceAt, moved, initiation)); n > 0 {
			t.Fatalf("the device has sent %d initiations, want none", n)
		}

		// An attacker replays the server's messages, unchanged and altered.
		for _, s := range append(p.sent(moved, deviceAt, initiation), p.sent(moved, deviceAt, transport)...) {
			p.internet.Send(attacker, deviceAt, s.Payload)
			s.Payload[8]++
			p.internet.Send(attacker, deviceAt, s.Payload)
		}
		time.Sleep(time.Second)
		if n := p.received.Load(); n != 2 {
			t.Fatalf("after the replays the device has received %d packets, want 2 as before", n)
		}
		if !p.ping() {
			t.Fatal("after the replays the device does not reach the server")
		}
		if len(p.sent(deviceAt, attacker, response)) > 0 {
			t.Fatal("the device has answered the attacker's initiation")
		}

		// The server moves back, which the device learns only from a packet.
		p.serverBind.Move(serverAt)
		if p.ping() {
			t.Fatal("the device is answered at the address that the server has left")
		}
		p.server.Ping(deviceIP, time.Second)
		if !p.ping() {
			t.Error("the device does not follow the source of the server's packet")
		}

		before := p.received.Load()
		p.backup.SetEndpoint(t, deviceAt)
		p.backup.Ping(deviceIP, time.Second)
		if len(p.sent(backupAt, deviceAt, transport)) == 0 {
			t.Error("the backup peer has sent no packet, so the device has not answered its initiation")
		}
		if p.received.Load() != before {
			t.Error("the device has received the backup peer's packet, want it dropped")
		}
		if n := p.Initiations(); n != 3 {
			t.Errorf("%d initiations were counted, want one of each peer, and the replay", n)
		}
	})
}

// FuzzReceive sends any datagram to a device that waits for a response, with the index and mac1 that get it furthest.
func FuzzReceive(f *testing.F) {
	for kind, size := range []int{0, 148, 92, 64, 32} {
		f.Add(append([]byte{byte(kind), 0, 0, 0}, make([]byte, size)...)[:size])
	}
	key, server := loadgen.NewKeyPair(), loadgen.NewKeyPair()
	var macs device.CookieGenerator
	macs.Init(key.Public)
	f.Fuzz(func(t *testing.T, m []byte) {
		c := &scripted{}
		d, err := loadgen.New(c, loadgen.Config{
			Key: key, Peers: []loadgen.Peer{{Key: server.Public}}, Receive: func([]byte) { t.Error("a packet came") },
		})
		if err != nil {
			t.Fatal(err)
		}
		d.Up([]byte{1})
		c.incoming = bytes.Clone(m)
		if len(m) >= 64 {
			copy(c.incoming[4:], c.sent[0][4:8])
			copy(c.incoming[8:], c.sent[0][4:8])
			macs.AddMacs(c.incoming)
		}
		_ = d.Run(t.Context()) // fails when the scripted socket is closed
		if len(c.sent) != 1 || d.Stats() != (loadgen.Stats{}) {
			t.Errorf("the device has sent %d datagrams and has the stats %+v, want only its initiation and zeros", len(c.sent), d.Stats())
		}
	})
}

// scripted is a socket that receives one datagram, and is closed then.
type scripted struct {
	incoming []byte
	sent     [][]byte
}

func (s *scripted) ReadFromUDPAddrPort(b []byte) (n int, from netip.AddrPort, err error) {
	if s.incoming == nil {
		return 0, from, net.ErrClosed
	}
	n = copy(b, s.incoming)
	s.incoming = nil
	return n, from, nil
}

func (s *scripted) WriteToUDPAddrPort(b []byte, _ netip.AddrPort) (int, error) {
	s.sent = append(s.sent, bytes.Clone(b))
	return len(b), nil
}

func (s *scripted) Close() error { return nil }

// BenchmarkFootprint reports what one more device costs before its first handshake, beside wireguard-go's on real sockets,
// and on a socket in memory that reads one datagram at a time, which is the least that it can cost.
func BenchmarkFootprint(b *testing.B) {
	stock := func(bind func() conn.Bind) func(*testing.B) {
		return func(b *testing.B) {
			private, public := vpntest.NewKey()
			vpntest.NewClient(b, vpntest.ClientConfig{Bind: bind(), PrivateKey: private, PeerKey: [32]byte{9, public[0]}})
		}
	}
	internet := vpntest.NewInternet(1)
	for _, kind := range []struct {
		name string
		add  func(*testing.B)
	}{
		{"light", func(b *testing.B) {
			c, err := net.ListenUDP("udp4", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)})
			if err != nil {
				b.Fatal(err)
			}
			d, err := loadgen.New(c, loadgen.Config{Key: loadgen.NewKeyPair(), Peers: []loadgen.Peer{{Key: [32]byte{9}}}})
			if err != nil {
				b.Fatal(err)
			}
			go d.Run(b.Context())
		}},
		{"wireguard-go-least", stock(func() conn.Bind { v := internet.Bind(deviceAt.Addr()); v.Queue = 1; return v })},
		{"wireguard-go", stock(conn.NewDefaultBind)},
	} {
		b.Run(kind.name, func(b *testing.B) {
			used := func() (bytes, goroutines float64) {
				time.Sleep(200 * time.Millisecond) // for goroutines to take their buffers
				runtime.GC()
				var m runtime.MemStats
				runtime.ReadMemStats(&m)
				return float64(m.HeapAlloc + m.StackInuse), float64(runtime.NumGoroutine())
			}
			const n = 50
			bytes, goroutines := used()
			for range n {
				kind.add(b)
			}
			bytesAfter, goroutinesAfter := used()
			b.ReportMetric((bytesAfter-bytes)/n/1000, "kB/device")
			b.ReportMetric((goroutinesAfter-goroutines)/n, "goroutines/device")
			b.ReportMetric(0, "ns/op")
		})
	}
}
