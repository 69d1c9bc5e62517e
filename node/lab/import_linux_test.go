//go:build lab

package lab_test

import (
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// stockServer is wireguard-go as a server, on the machine that will be the first gateway.
type stockServer struct {
	t       *testing.T
	lab     *labtest.Lab
	gws     []*labtest.Gateway
	conf    labtest.Config
	key     string // public
	public  netip.AddrPort
	running *labtest.Stocked
}

func prefixList(text string) (all []netip.Prefix) {
	for s := range strings.FieldsSeq(text) {
		all = append(all, netip.MustParsePrefix(s))
	}
	return all
}

func newStockServer(t *testing.T, lab *labtest.Lab, port uint16, addresses string) *stockServer {
	s := &stockServer{t: t, lab: lab, gws: []*labtest.Gateway{lab.Gateway("gw1")}}
	s.conf = labtest.Config{ListenPort: int(port), Addresses: prefixList(addresses)}
	s.conf.PrivateKey, s.key = labtest.NewKey()
	s.public = netip.AddrPortFrom(s.gws[0].Addr, port)
	return s
}

// peer adds a peer with a preshared key to the server, and returns the peer's file.
func (s *stockServer) peer(addresses string) labtest.Config {
	private, public := labtest.NewKey()
	psk, _ := labtest.NewKey()
	s.conf.Peers = append(s.conf.Peers, labtest.Peer{PublicKey: public, PresharedKey: psk, AllowedIPs: prefixList(addresses)})
	return labtest.Config{PrivateKey: private, Addresses: prefixList(addresses), Peers: []labtest.Peer{{
		PublicKey: s.key, PresharedKey: psk, Endpoint: s.public.String(), AllowedIPs: prefixList("0.0.0.0/0"),
	}}}
}

func (s *stockServer) start() {
	s.running = s.gws[0].Stock(labtest.Module, s.conf)
	s.running.Up()
}

// file writes the server's file as wg-quick has it, and returns its path.
func (s *stockServer) file() string {
	head := "[Interface]\n"
	for _, a := range s.conf.Addresses {
		head += fmt.Sprintf("Address = %s\n", a)
	}
	if s.conf.MTU != 0 {
		head += fmt.Sprintf("MTU = %d\n", s.conf.MTU)
	}
	return s.write("wg0.conf", strings.Replace(s.conf.Setconf(), "[Interface]\n", head, 1))
}

func (s *stockServer) write(name, text string) string {
	path := filepath.Join(s.t.TempDir(), name)
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		s.t.Fatal(err)
	}
	return path
}

// grow has two more gateways join, and waits until each of the three serves a third of n devices.
func (s *stockServer) grow(n int, flags ...string) {
	for _, name := range []string{"gw2", "gw3"} {
		g := s.lab.Gateway(name)
		g.Start(append(flags, "--name", name, "--key", s.gws[0].Key())...)
		s.gws = append(s.gws, g)
	}
	waitOneCluster(s.lab, s.gws)
	var counts []int
	took := s.lab.Eventually(recoverLimit, "the clients are spread", func() bool {
		counts = nil
		for _, g := range s.gws[0].Gateways() {
			counts = append(counts, g.Sessions)
		}
		return slices.Min(counts) >= n/3 && slices.Max(counts) <= (n+2)/3
	})
	s.t.Logf("spread %v, %v after three gateways were one cluster", counts, labtest.Round(took))
	s.lab.Observe(2 * time.Second) // successors get the keys
}

// ownRetry is how long a client that sends waits for an answer before it shakes hands again, with its jitter and a ping.
const ownRetry = 15*time.Second + 334*time.Millisecond + 200*time.Millisecond

// TestLabImport replaces a server under its pinging clients, lets the cluster grow, and kills the first gateway.
func TestLabImport(t *testing.T) {
	patient(t)
	lab := newLab(t)
	s := newStockServer(t, lab, labtest.WireGuardPort, "10.8.0.1/24")
	p := &pings{lab: lab}
	first := s.gws[0]
	for i := range size(6, 50) {
		p.clients = append(p.clients, lab.Client(fmt.Sprint("client", i), s.peer(fmt.Sprintf("10.8.0.%d/32", i+2))))
	}
	s.start()
	for _, c := range p.clients {
		c.Up()
		p.running = append(p.running, c.Ping(s.conf.Addresses[0].Addr(), 200*time.Millisecond))
	}
	p.waitBack(time.Now(), everyClient)

	flags := []string{"--name", first.Name, "--import", s.file(), "--yes"}
	if !labtest.Full() { // spares the wait for the clients' retry
		flags = append(flags, "--running", s.write("running.conf", first.Run("wg", "showconf", s.running.Interface)))
	}
	s.running.Process.Kill()
	stopped := time.Now()
	first.Start(flags...)
	back := p.waitBack(stopped, everyClient)
	target := size(3*time.Second, ownRetry+200*time.Millisecond)
	lab.Measure(back.P(1) <= target, "back ≤ %v after the server's end: %v", target, back)

	joined := time.Now()
	s.grow(len(p.clients))
	p.waitBack(time.Now(), everyClient)
	lost := 0
	for _, ping := range p.running {
		lost += ping.Log().LostSince(joined)
	}
	counts, _ := servingGateways(t, s.gws, p.clients)
	lab.Must(lost == 0, "the clients send to the gateways %v, and lost no ping on the way: %d", counts, lost)
	back = p.waitBack(first.Kill(), everyClient)
	lab.Measure(back.P(1) <= time.Second, "back ≤ 1 s after the first gateway was killed: %v", back)
}

// TestLabImportKernel is TestLabImport for the Linux kernel's client behind routers. The server's address becomes virtual.
func TestLabImportKernel(t *testing.T) {
	if *kernelRelease == "" {
		t.Skip("-lab.kernel names no release")
	}
	lab := newLab(t)
	s := newStockServer(t, lab, labtest.WireGuardPort, "10.8.0.1/24")
	first := s.gws[0]
	echo := lab.Host("host").EchoUDP()
	s.public = netip.AddrPortFrom(virtual4.Addr(), labtest.WireGuardPort)
	first.Run("ip", "address", "flush", "dev", "eth0") // the server answers from its first address
	first.Run("ip", "address", "add", virtual4.String(), "dev", "eth0")
	first.Run("sysctl", "-qw", "net.ipv4.ip_forward=1")
	first.Run("nft", "table ip old { chain out { type nat hook postrouting priority srcnat; ip saddr 10.8.0.0/24 masquerade; }; }")
	var boots []func() *labtest.Pinger
	for i, router := range []labtest.Router{labtest.FullCone, labtest.PortKept, labtest.Symmetric} {
		home := lab.Home(fmt.Sprint("home", i), router)
		up := home.Kernel(*kernelRelease, s.peer(fmt.Sprintf("10.8.0.%d/32", i+2)))
		boots = append(boots, func() *labtest.Pinger {
			up()
			return home.PingUDP(echo, 200*time.Millisecond)
		})
	}
	s.start()
	var pingers []*labtest.Pinger
	for _, boot := range boots {
		pingers = append(pingers, boot())
	}
	waitBack := func(since time.Time) (took labtest.Durations) {
		now := time.Now()
		for _, p := range pingers {
			lab.Eventually(recoverLimit, "a kernel client is back", func() bool { return p.Answered(now) > 0 })
			at, _ := p.Log().FirstAfter(since)
			took = append(took, at.Sub(since))
		}
		return took
	}
	waitBack(time.Now())

	s.running.Process.Kill()
	stopped := time.Now()
	virtual := []string{"--virtual-address", virtual4.String()}
	first.Run("nft", "delete table ip old")
	first.Run("ip", "address", "flush", "dev", "eth0")
	first.Run("ip", "address", "add", netip.PrefixFrom(first.Addr, 24).String(), "dev", "eth0")
	first.Start(append(virtual, "--name", first.Name, "--import", s.file(), "--yes")...)
	back := waitBack(stopped)
	lab.Measure(back.P(1) <= ownRetry+time.Second, "back ≤ %v after the server's end: %v", ownRetry+time.Second, back)
	s.grow(len(pingers), virtual...)
	back = waitBack(soleHolder(lab, s.gws, virtual4).Kill())
	lab.Measure(back.P(1) <= 2*time.Second, "back ≤ 2 s after the holder was killed: %v", back)
}

// TestLabImportOddServer imports into a running gateway a server that is unlike a new cluster in all it can be.
func TestLabImportOddServer(t *testing.T) {
	patient(t)
	lab := newLab(t)
	s := newStockServer(t, lab, 443, "10.8.0.254/24 fd08::fe/112")
	g := s.gws[0]
	host := lab.Host("host")
	s.conf.MTU = 1380
	g.Run("ip", "route", "add", "10.0.0.0/8", "via", host.LAN.String())
	files := []labtest.Config{s.peer("10.8.0.1/32 fd08::1/128"), s.peer("10.9.0.7/32")}
	files[0].Peers[0].AllowedIPs = prefixList("0.0.0.0/0 ::/0")
	s.start()
	g.Start()
	g.WaitReady()

	path := s.file()
	if _, err := g.TryCLI("import", path, "--yes"); err == nil || !strings.Contains(err.Error(), "stop the old server") {
		t.Fatalf("import beside the running server = %v, want a refusal with the advice to stop it", err)
	}
	if n := g.Status().Devices; n > 0 {
		t.Fatalf("the refused import has added %d devices, want none", n)
	}
	s.running.Process.Kill()
	g.CLI("import", path, "--yes")
	if link := g.Run("ip", "address", "show", "wg0"); !strings.Contains(link, "mtu 1380") || strings.Contains(link, "100.64.") {
		t.Errorf("want the interface with MTU 1380 and without an address of the default pool:\n%s", link)
	}
	a, b := lab.Client("a", files[0]), lab.Client("b", files[1])
	added := lab.Client("added", g.AddDevice("added"))
	for _, x := range []struct {
		c       *labtest.Client
		targets string
	}{{a, "10.8.0.254 fd08::fe"}, {b, "10.8.0.254 10.8.0.1"}, {added, "fd08::1 10.9.0.7"}} {
		x.c.Up()
		for target := range strings.FieldsSeq(x.targets + " " + host.LAN.String()) {
			lab.Eventually(recoverLimit, x.c.Name+" reaches "+target, func() bool {
				_, err := x.c.PingOnce(netip.MustParseAddr(target), time.Second)
				return err == nil
			})
		}
	}
	if _, err := g.PingOnce(netip.MustParseAddr("10.9.0.7"), 5*time.Second); err != nil {
		t.Errorf("ping from the gateway's host to a peer outside the server's subnet: %v", err)
	}
	if status := g.CLI("status"); listsProblem(status) {
		t.Errorf("status lists a problem after the import:\n%s", status)
	}
	g.CLI("device", "remove", "peer-10.9.0.7")
	lab.Eventually(recoverLimit, "the removed device's route is gone", func() bool { return !strings.Contains(g.Run("ip", "route"), "10.9.0.7") })
}
