//go:build lab

package labtest

import (
	"errors"
	"net/netip"
	"syscall"
	"testing"
	"time"
)

// TestLabItself checks the lab's instruments. A stock wireguard-go takes the gateway's place, and each measurement is
// compared with the fault that the test has caused.
func TestLabItself(t *testing.T) {
	lab := New(t)
	host := lab.Host("host")
	node, gateway, clients := stockGateway(t, lab)
	capture := node.Capture(WireGuardPort)

	testSilence(t, lab, clients, capture)
	testHandshake(t, clients, host, capture)
	testStream(t, clients[0], host, gateway)
	testEcho(t, clients[0], host)
	testFreeze(t, lab, clients[0], host, gateway)
	testLoss(t, lab, clients[0], host)
	testReconfigure(t, clients[0], host, capture)
	testKill(t, lab, clients[0], host, gateway)
	if n := capture.Missed(); n > 0 {
		t.Logf("capture missed %d frames", n)
	}
}

// stockGateway makes a node that forwards and masquerades with wireguard-go as
// gateway, and a client of each build.
func stockGateway(t *testing.T, lab *Lab) (node *Node, gateway *Stocked, clients []*Client) {
	t.Helper()
	node = lab.Node("gateway", Internet|LAN, 1)
	private, public := NewKey()
	conf := Config{PrivateKey: private, ListenPort: WireGuardPort, Addresses: []netip.Prefix{netip.MustParsePrefix("100.64.0.1/10")}}
	for i, build := range []Stock{Module, Debian} {
		clientPrivate, clientPublic := NewKey()
		inner := netip.PrefixFrom(netip.AddrFrom4([4]byte{100, 64, 1, byte(i + 1)}), 32)
		conf.Peers = append(conf.Peers, Peer{PublicKey: clientPublic, AllowedIPs: []netip.Prefix{inner}})
		clients = append(clients, lab.ClientOf(build, string(build), Config{
			PrivateKey: clientPrivate,
			Addresses:  []netip.Prefix{inner},
			Peers: []Peer{{
				PublicKey:  public,
				AllowedIPs: []netip.Prefix{netip.MustParsePrefix("0.0.0.0/0"), netip.MustParsePrefix("::/0")},
				Endpoint:   netip.AddrPortFrom(node.Addr, WireGuardPort).String(),
			}},
		}))
	}
	gateway = node.Stock(Module, conf)
	gateway.Up()
	rules := `table ip nat { chain out { type nat hook postrouting priority 100; oifname "eth1" masquerade; }; }`
	_, err := node.Try(rules, "nft", "-f", "-")
	if err := errors.Join(err, node.Sysctl("net/ipv4/ip_forward", "1")); err != nil {
		t.Fatal(err)
	}
	return node, gateway, clients
}

func testSilence(t *testing.T, lab *Lab, clients []*Client, capture *Capture) {
	quiet := clients[0].Config
	eager := quiet.Toward(netip.MustParseAddrPort(quiet.Peers[0].Endpoint))
	eager.Peers[0].Keepalive = 1
	clients[0].Configure(eager)
	lab.Observe(100 * time.Millisecond)
	if sum := capture.Total(); sum != (Counts{}) {
		t.Errorf("a client that is down sent %v", sum)
	}
	clients[0].Configure(quiet)
	for _, c := range clients {
		c.Up()
	}
	lab.Observe(300 * time.Millisecond)
	if sum := capture.Total(); sum != (Counts{}) {
		t.Errorf("clients without a keepalive sent %v before they were asked to", sum)
	}
}

func testHandshake(t *testing.T, clients []*Client, host *Host, capture *Capture) {
	for i, c := range clients {
		first, err := c.PingOnce(host.LAN, 5*time.Second)
		if err != nil {
			t.Fatalf("client %d: %v", i, err)
		}
		t.Logf("%s: first ping %v", c.Name, first)
		c.lab.Eventually(5*time.Second, "the capture has read the reply", func() bool { return capture.Flow(c.Addr, true)[Data] > 0 })
		in, out := capture.Flow(c.Addr, false), capture.Flow(c.Addr, true)
		if want := (Counts{Initiation: 1, Data: in[Data]}); in != want || in[Data] == 0 {
			t.Errorf("%s sent %v, want one initiation and data", c.Name, in)
		}
		if want := (Counts{Response: 1, Data: out[Data]}); out != want || out[Data] == 0 {
			t.Errorf("%s was sent %v, want one response and data", c.Name, out)
		}
		peer := c.Peer()
		if peer.LastHandshake.IsZero() || time.Since(peer.LastHandshake) > time.Minute {
			t.Errorf("%s: Peer().LastHandshake = %v, want a time in the last minute", c.Name, peer.LastHandshake)
		}
		if want := c.Config.Peers[0].Endpoint; peer.Endpoint.String() != want {
			t.Errorf("%s: Peer().Endpoint = %v, want %s", c.Name, peer.Endpoint, want)
		}
		if peer.Rx == 0 || peer.Tx == 0 {
			t.Errorf("%s: Peer() has received %d and sent %d bytes, want some of each", c.Name, peer.Rx, peer.Tx)
		}
	}
}

func testStream(t *testing.T, c *Client, host *Host, gateway *Stocked) {
	for _, flags := range [][]string{nil, {"-R"}, {"-b", "50M"}} {
		before := gateway.Process.Usage()
		s, err := c.Stream(host, time.Second, flags...)
		if err != nil {
			t.Fatal(err)
		}
		after := gateway.Process.Usage()
		if s.Bytes == 0 {
			t.Errorf("Stream(%q) has received no bytes", flags)
		}
		if after.CPU <= before.CPU {
			t.Errorf("during Stream(%q) the gateway's CPU time went from %v to %v, want it to grow", flags, before.CPU, after.CPU)
		}
		if after.RSS == 0 {
			t.Errorf("after Stream(%q) the gateway's resident memory is 0", flags)
		}
		perGB := (after.CPU - before.CPU).Seconds() / (float64(s.Bytes) / 1e9)
		t.Logf("stream %v: %.0f Mb/s, %.2f s/GB, %d MB", flags, s.Bits/1e6, perGB, after.RSS>>20)
	}
}

func testEcho(t *testing.T, c *Client, host *Host) {
	took, err := c.Ask(netip.AddrPortFrom(host.LAN, EchoPort), 5*time.Second)
	if err != nil {
		t.Fatal(err)
	}
	t.Logf("echo through the tunnel: %v", took)
	if _, err := host.Dial(netip.AddrPortFrom(c.Addr, EchoPort), 200*time.Millisecond); !errors.Is(err, syscall.ENETUNREACH) {
		t.Errorf("Dial from the LAN host to the internet = %v, want ENETUNREACH", err)
	}
}

// testFreeze stops the gateway for a known time, which a ping must show as its gap.
func testFreeze(t *testing.T, lab *Lab, c *Client, host *Host, gateway *Stocked) {
	const frozen = 400 * time.Millisecond
	ping := c.Ping(host.LAN, 20*time.Millisecond)
	lab.Eventually(5*time.Second, "answers", func() bool { return len(ping.Log().Replies) > 5 })
	from := time.Now()
	gateway.Process.Signal(syscall.SIGSTOP)
	lab.Observe(frozen)
	gateway.Process.Signal(syscall.SIGCONT)
	until := time.Now()
	lab.Eventually(5*time.Second, "answers again", func() bool {
		_, ok := ping.Log().FirstAfter(until)
		return ok
	})
	log := ping.Stop()
	gap, back := log.Gap(from, until)
	if !back {
		t.Error("Gap reports no reply after the freeze")
	}
	if gap < frozen-20*time.Millisecond || gap > frozen+5*time.Second {
		t.Errorf("Gap = %v, want about the %v of the freeze", gap, until.Sub(from))
	}
	// The kernel keeps what arrives for a frozen process: late is not lost.
	if lost := log.LostSince(from); lost > 0 {
		t.Errorf("%d pings are lost to a freeze, want 0", lost)
	}
}

func testLoss(t *testing.T, lab *Lab, c *Client, host *Host) {
	run := func(to, from int) PingLog {
		c.Loss(to, from)
		ping := c.Ping(host.LAN, 10*time.Millisecond)
		lab.Observe(600 * time.Millisecond)
		return ping.Stop()
	}
	if log := run(50, 0); len(log.Lost) == 0 || len(log.Replies) == 0 {
		t.Errorf("with 50 %% loss, %d pings are answered and %d lost, want some of each", len(log.Replies), len(log.Lost))
	}
	if log := run(100, 0); len(log.Replies) > 0 {
		t.Errorf("with 100 %% loss to the node, %d pings are answered, want 0", len(log.Replies))
	}
	if log := run(0, 100); len(log.Replies) > 0 {
		t.Errorf("with 100 %% loss from the node, %d pings are answered, want 0", len(log.Replies))
	}
	log := run(0, 0)
	if len(log.Replies) == 0 {
		t.Error("without loss, no ping is answered")
	}
	if len(log.Lost) > 0 || log.Errors > 0 {
		t.Errorf("without loss, %d pings are lost and %d get an ICMP error, want none", len(log.Lost), log.Errors)
	}
}

func testKill(t *testing.T, lab *Lab, c *Client, host *Host, gateway *Stocked) {
	ping := c.Ping(host.LAN, 20*time.Millisecond)
	lab.Eventually(5*time.Second, "answers", func() bool { return len(ping.Log().Replies) > 5 })
	at := gateway.Process.Kill()
	lab.Observe(time.Second)
	log := ping.Stop()
	if gap, back := log.Gap(at.Add(200*time.Millisecond), time.Now()); back || gap < 800*time.Millisecond {
		t.Errorf("Gap after the kill = %v, %v; want at least 800ms, false", gap, back)
	}
	if lost := log.LostSince(at); lost < 5 {
		t.Errorf("%d pings are lost in the second after the kill, want at least 5", lost)
	}
	if u := gateway.Process.Usage(); u != (Usage{}) {
		t.Errorf("Usage of a dead process = %v, want zero", u)
	}
}

// testReconfigure gives the client an unknown key, which gets no answer, and then its own key again, which needs a new
// handshake.
func testReconfigure(t *testing.T, c *Client, host *Host, capture *Capture) {
	known := c.Config
	stranger := known
	stranger.PrivateKey, _ = NewKey()
	c.Configure(stranger)
	before := capture.Flow(c.Addr, false)
	if took, err := c.PingOnce(host.LAN, 200*time.Millisecond); err == nil {
		t.Errorf("a stranger was answered after %v", took)
	}
	if !c.Peer().LastHandshake.IsZero() {
		t.Error("a stranger shook hands")
	}
	c.Configure(known)
	if _, err := c.PingOnce(host.LAN, 5*time.Second); err != nil {
		t.Error(err)
	}
	if n := capture.Flow(c.Addr, false)[Initiation] - before[Initiation]; n != 2 {
		t.Errorf("the client sent %d initiations, want 2: one with each key", n)
	}
}
