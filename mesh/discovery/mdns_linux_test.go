package discovery_test

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/net/dns/dnsmessage"
	"golang.org/x/net/ipv4"
	"golang.org/x/net/ipv6"

	"gatemesh/internal/testenv"
	"gatemesh/mesh/discovery"
)

// init runs the test binary as another gateway if MESH_TEST is set.
func init() {
	mode := os.Getenv("MESH_TEST")
	switch mode {
	case "announce":
		fmt.Println("announced", discovery.Announce(context.Background(), lanConfig()))
		os.Exit(0)
	case "announce once":
		keepOpen(func(c discovery.Conn) { fmt.Println("announced", c.Announce([]byte("beacon"))) })
	case "scan":
		keepOpen(func(c discovery.Conn) {
			_, _, err := c.Receive(context.Background())
			fmt.Println("heard", err)
		})
	case "respond":
		respondDirectly()
	case "ask":
		fmt.Println(ask(strings.Fields(os.Getenv("MESH_ASK"))))
		os.Exit(0)
	}
	if mode != "find" && mode != "start" {
		return
	}
	found, err := discovery.Find(context.Background(), lanConfig())
	fmt.Println("found", found, err)
	if mode == "start" {
		fmt.Println("announced", discovery.Announce(context.Background(), lanConfig()))
	}
	os.Exit(0)
}

// keepOpen opens the LAN for the function use, and keeps the LAN open until the test kills the process.
func keepOpen(use func(discovery.Conn)) {
	cfg := lanConfig()
	conn, err := cfg.LAN.Open(fmt.Sprint("host-", cfg.Port), cfg.Port, cfg.Log)
	if err != nil {
		panic(err)
	}
	use(conn)
	time.Sleep(time.Minute)
	os.Exit(0)
}

// ask sends a query to the group, on the link that leads to each address, and lists the addresses that answer. With
// MESH_ASK_DIRECTLY it sends to the addresses themselves, and marks the answers of [respondDirectly]. It waits for the
// addresses that end in "!"; the others get 100 ms.
func ask(addresses []string) (answered []string) {
	query, _ := (&dnsmessage.Message{Questions: []dnsmessage.Question{
		{Name: dnsmessage.MustNewName("_gatemesh._tcp.local."), Type: dnsmessage.TypePTR, Class: dnsmessage.ClassINET},
	}}).Pack()
	for _, a := range addresses {
		tries := 2
		if plain, wait := strings.CutSuffix(a, "!"); wait {
			a = plain
			tries = 400
		}
		host := netip.AddrPortFrom(netip.MustParseAddr(a), 5353)
		route, err := net.DialUDP("udp", nil, net.UDPAddrFromAddrPort(host))
		if err != nil {
			return []string{err.Error()}
		}
		route.Close()
		c, err := net.ListenUDP("udp", route.LocalAddr().(*net.UDPAddr)) // the source address selects the link
		if err != nil {
			return []string{err.Error()}
		}
		to := netip.MustParseAddrPort("224.0.0.251:5353")
		if os.Getenv("MESH_ASK_DIRECTLY") != "" {
			to = host
		}
		answer := make([]byte, 1500)
		found := ""
		for ; tries > 0 && found == ""; tries-- {
			_, _ = c.WriteToUDPAddrPort(query, to)
			_ = c.SetReadDeadline(time.Now().Add(50 * time.Millisecond))
			for found == "" {
				n, from, err := c.ReadFromUDPAddrPort(answer)
				if err != nil {
					break
				}
				if string(answer[:n]) == otherResponder {
					found = otherResponder
				} else if from == host {
					found = a
				}
			}
		}
		if found != "" {
			answered = append(answered, found)
		}
		c.Close()
	}
	return answered
}

const otherResponder = "other"

// respondDirectly uses port 5353 as Avahi does: it binds all addresses, and joins the IPv4 group on all interfaces. It
// answers only the datagrams that are not sent to a group.
func respondDirectly() {
	v4, err := net.ListenPacket("udp4", "224.0.0.251:5353")
	if err != nil {
		panic(err)
	}
	v6, err := net.ListenPacket("udp6", "[ff02::fb]:5353")
	if err != nil {
		panic(err)
	}
	p4, p6 := ipv4.NewPacketConn(v4), ipv6.NewPacketConn(v6)
	err = errors.Join(p4.SetControlMessage(ipv4.FlagDst, true), p6.SetControlMessage(ipv6.FlagDst, true))
	all, _ := net.Interfaces()
	for _, i := range all {
		err = errors.Join(err, p4.JoinGroup(&i, &net.UDPAddr{IP: net.IPv4(224, 0, 0, 251)}))
	}
	fmt.Println("responding", err)
	time.AfterFunc(time.Minute, func() { os.Exit(0) })
	go func() {
		for {
			if _, m, from, err := p6.ReadFrom(make([]byte, 1500)); err == nil && !m.Dst.IsMulticast() {
				_, _ = v6.WriteTo([]byte(otherResponder), from)
			}
		}
	}()
	for {
		if _, m, from, err := p4.ReadFrom(make([]byte, 1500)); err == nil && !m.Dst.IsMulticast() {
			_, _ = v4.WriteTo([]byte(otherResponder), from)
		}
	}
}

func lanConfig() discovery.Config {
	port, _ := strconv.ParseUint(os.Getenv("MESH_PORT"), 10, 16)
	return discovery.Config{
		Key:        seededKey(os.Getenv("MESH_KEY")),
		ClusterKey: [32]byte{3},
		Port:       uint16(port),
		Log:        lanLog(),
		LAN:        discovery.MDNS{Host: os.Getenv("MESH_HOST")},
	}
}

// lanLab is a bridge in a network namespace, with other namespaces attached.
type lanLab struct{ name string }

func (l lanLab) ip(t *testing.T, args ...string) {
	t.Helper()
	out, err := exec.Command("ip", args...).CombinedOutput()
	if err != nil {
		t.Fatalf("ip %s: %v: %s", strings.Join(args, " "), err, out)
	}
}

var lanLabs atomic.Int32

func newLANLab(t *testing.T, hosts int, ipv4 bool) lanLab {
	l := lanLab{fmt.Sprintf("mlan%d-%d", os.Getpid(), lanLabs.Add(1))}
	run := func(args ...string) { t.Helper(); l.ip(t, args...) }
	ns := func(i int) string { return fmt.Sprint(l.name, "-", i) }
	run("netns", "add", ns(0))
	t.Cleanup(func() { run("netns", "del", ns(0)) })
	run("-n", ns(0), "link", "add", "br0", "type", "bridge", "mcast_snooping", "0")
	run("-n", ns(0), "link", "set", "br0", "up")
	for i := 1; i <= hosts; i++ {
		run("netns", "add", ns(i))
		t.Cleanup(func() { run("netns", "del", ns(i)) })
		port := fmt.Sprint("p", i)
		run("-n", ns(i), "link", "add", "eth0", "type", "veth", "peer", "name", port, "netns", ns(0))
		run("-n", ns(0), "link", "set", port, "master", "br0", "up")
		run("-n", ns(i), "link", "set", "lo", "up")
		if ipv4 {
			run("-n", ns(i), "addr", "add", fmt.Sprintf("192.0.2.%d/24", i), "dev", "eth0")
		}
		run("-n", ns(i), "link", "set", "eth0", "up")
	}
	for i := 1; i <= hosts; i++ { // wait for duplicate address detection
		for range 100 {
			out, err := exec.Command("ip", "-n", ns(i), "-6", "addr", "show", "dev", "eth0").Output()
			if err == nil && strings.Contains(string(out), "fe80") && !strings.Contains(string(out), "tentative") {
				break
			}
			time.Sleep(50 * time.Millisecond)
		}
	}
	return l
}

// run starts a process on host i and returns the first line of its output.
func (l lanLab) run(t *testing.T, i int, mode, key string, env ...string) <-chan string {
	t.Helper()
	cmd := exec.Command("ip", "netns", "exec", fmt.Sprint(l.name, "-", i), os.Args[0])
	cmd.Env = append(os.Environ(), "MESH_TEST="+mode, "MESH_KEY="+key, fmt.Sprint("MESH_PORT=", 7000+i))
	cmd.Env = append(cmd.Env, env...)
	cmd.Stderr = os.Stderr
	out, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = cmd.Process.Kill(); _ = cmd.Wait() })
	lines := make(chan string, 1)
	go func() {
		line, _ := bufio.NewReader(out).ReadString('\n')
		lines <- strings.TrimSpace(line)
	}()
	return lines
}

// startResponder runs [respondDirectly] on host i.
func (l lanLab) startResponder(t *testing.T, i int) {
	t.Helper()
	if got := line(t, l.run(t, i, "respond", "")); got != "responding <nil>" {
		t.Fatalf("start another responder: %s", got)
	}
}

// dropped returns the open IPv4 UDP ports of host i, and for each port how many datagrams the kernel has dropped.
func (l lanLab) dropped(t *testing.T, i int) map[int]int {
	t.Helper()
	out, err := exec.Command("ip", "netns", "exec", fmt.Sprint(l.name, "-", i), "cat", "/proc/net/udp").Output()
	if err != nil {
		t.Fatal(err)
	}
	ports := map[int]int{}
	for row := range strings.Lines(string(out)) {
		f := strings.Fields(row)
		if _, hex, ok := strings.Cut(f[1], ":"); ok {
			port, _ := strconv.ParseUint(hex, 16, 16)
			drops, _ := strconv.Atoi(f[len(f)-1])
			ports[int(port)] += drops
		}
	}
	return ports
}

// line waits for the result of lanLab.run.
func line(t *testing.T, c <-chan string) string {
	t.Helper()
	select {
	case s := <-c:
		return s
	case <-time.After(30 * time.Second):
		t.Fatal("no answer in 30 seconds")
		return ""
	}
}

// Real multicast DNS between namespaces: of three gateways that start at once, one creates the
// cluster. A later one finds it.
func TestMDNS(t *testing.T) {
	testenv.NeedKernel(t)
	testenv.NeedPrograms(t, "ip")
	probe := fmt.Sprintf("mlan%d-probe", os.Getpid())
	if out, err := exec.Command("ip", "netns", "add", probe).CombinedOutput(); err != nil {
		testenv.Missing(t, "this test needs network namespaces: %s", out)
	}
	_ = exec.Command("ip", "netns", "del", probe).Run()

	t.Run("ipv4", func(t *testing.T) {
		t.Parallel()
		l := newLANLab(t, 4, true)
		began := time.Now()
		var starts []<-chan string
		for i := 1; i <= 3; i++ {
			starts = append(starts, l.run(t, i, "start", fmt.Sprint("s", i)))
		}
		founders := 0
		for i, c := range starts {
			s := line(t, c)
			t.Logf("host %d: %s, after %v", i+1, s, time.Since(began).Round(time.Millisecond))
			if s == "found [] <nil>" {
				founders++
			} else if !strings.HasPrefix(s, "found [192.0.2.") && !strings.HasPrefix(s, "found [[fe80") {
				t.Errorf("host %d prints %q, want no member or members on the LAN", i+1, s)
			}
		}
		if founders != 1 {
			t.Errorf("%d hosts create a cluster, want 1", founders)
		}
		began = time.Now()
		s := line(t, l.run(t, 4, "find", "s4"))
		t.Logf("later: %s, after %v", s, time.Since(began).Round(time.Millisecond))
		for i := 1; i <= 3; i++ {
			overIPv4 := fmt.Sprintf("192.0.2.%d:%d", i, 7000+i)
			overIPv6 := fmt.Sprint("]:", 7000+i)
			if !strings.Contains(s, overIPv4) && !strings.Contains(s, overIPv6) {
				t.Errorf("the later host prints %q, want host %d among the members", s, i)
			}
		}
	})
	t.Run("only its own link", func(t *testing.T) {
		t.Parallel()
		// Host 1 is the gateway. Host 2 shares four links with it, of which "far" leads through a router, host 0.
		l := newLANLab(t, 2, true)
		script := `at() { n=$1; shift; ip -n $0-$n "$@"; }
			cable() { at $1 link add $3 index 1$4 type veth peer name $3 index 2$4 netns $0-$2; at $1 link set $3 up; at $2 link set $3 up; }
			cable 1 2 public 1; at 1 addr add 11.0.0.1/24 dev public; at 2 addr add 11.0.0.2/24 dev public
			cable 1 2 other 2; at 1 addr add 10.1.0.1/24 dev other; at 2 addr add 10.1.0.2/24 dev other
			cable 0 2 far 3; at 0 addr add 10.2.0.1/24 dev far; at 2 addr add 10.2.0.2/24 dev far
			at 0 addr add 192.0.2.254/24 dev br0; at 1 addr add 10.3.0.1/32 dev eth0; ip netns exec $0-0 sh -c 'echo 1 >/proc/sys/net/ipv4/ip_forward'
			at 2 route add 10.3.0.1 via 10.2.0.1; at 0 route add 10.3.0.1 via 192.0.2.1; at 1 route add 10.2.0.0/24 via 192.0.2.254 src 10.3.0.1`
		if out, err := exec.Command("sh", "-ec", script, l.name).CombinedOutput(); err != nil {
			t.Fatalf("set up the links: %v: %s", err, out)
		}
		for _, test := range []struct{ host, ask, want string }{
			{"", "192.0.2.1! 10.1.0.1! 11.0.0.1", "[192.0.2.1 10.1.0.1]"},
			{"192.0.2.1", "192.0.2.1! 10.1.0.1", "[192.0.2.1]"},
		} {
			t.Run("mesh at "+test.host, func(t *testing.T) {
				l.run(t, 1, "announce", "s1", "MESH_HOST="+test.host)
				l.startResponder(t, 1) // so the host receives the group's datagrams on all links
				if got := line(t, l.run(t, 2, "ask", "", "MESH_ASK="+test.ask)); got != test.want {
					t.Errorf("answers from %s, want %s", got, test.want)
				}
				ports := l.dropped(t, 1)
				if len(ports) != 1 {
					t.Errorf("open ports: %v, want only 5353", ports)
				}
				if ports[5353] == 0 {
					t.Error("the queries from other interfaces were read, and not dropped by the kernel")
				}
			})
		}
		line(t, l.run(t, 1, "announce once", ""))
		if got := line(t, l.run(t, 2, "ask", "", "MESH_ASK=10.3.0.1", "MESH_ASK_DIRECTLY=1")); got != "[]" {
			t.Errorf("a query through a router: answers from %s, want none", got)
		}
	})
	t.Run("direct queries stay with the host's responder", func(t *testing.T) {
		t.Parallel()
		l := newLANLab(t, 2, true)
		for _, host := range []string{"1", "2"} {
			l.ip(t, "-n", l.name+"-"+host, "addr", "add", "fd00::"+host+"/64", "dev", "eth0", "nodad")
		}
		l.startResponder(t, 1)
		line(t, l.run(t, 1, "announce once", ""))
		const want = "[other other]"
		if got := line(t, l.run(t, 2, "ask", "", "MESH_ASK=192.0.2.1! fd00::1!", "MESH_ASK_DIRECTLY=1")); got != want {
			t.Errorf("queries to port 5353 over IPv4 and IPv6: answers from %s, want %s", got, want)
		}
	})
	t.Run("ipv6 on a second link", func(t *testing.T) {
		t.Parallel()
		l := newLANLab(t, 2, false)
		l.ip(t, "-n", l.name+"-2", "link", "del", "eth0")
		l.ip(t, "-n", l.name+"-1", "link", "add", "new", "index", "11", "type", "veth", "peer", "name", "new", "index", "21", "netns", l.name+"-2")
		for _, host := range []string{"1", "2"} {
			l.ip(t, "-n", l.name+"-"+host, "link", "set", "new", "addrgenmode", "none", "up")
			l.ip(t, "-n", l.name+"-"+host, "addr", "add", "fe80::"+host+"/64", "dev", "new", "nodad")
		}
		line(t, l.run(t, 1, "announce once", ""))
		if got := line(t, l.run(t, 2, "scan", "")); got != "heard <nil>" {
			t.Errorf("a scan of the gateway's second link: %s, want a beacon", got)
		}
	})
	t.Run("a scan advertises nothing", func(t *testing.T) {
		t.Parallel()
		l := newLANLab(t, 3, true)
		l.run(t, 1, "announce", "s1")
		if got := line(t, l.run(t, 2, "scan", "")); got != "heard <nil>" {
			t.Fatalf("a scan prints %q, want a beacon", got)
		}
		if got := line(t, l.run(t, 3, "ask", "", "MESH_ASK=192.0.2.1! 192.0.2.2")); got != "[192.0.2.1]" {
			t.Errorf("answers from %s, want only the member", got)
		}
	})
	t.Run("a new interface gets the last beacon", func(t *testing.T) {
		t.Parallel()
		l := newLANLab(t, 2, true)
		if got := line(t, l.run(t, 1, "announce once", "")); got != "announced <nil>" {
			t.Fatalf("the gateway prints %q, want an announcement without an error", got)
		}
		l.ip(t, "-n", l.name+"-1", "link", "add", "new", "index", "11", "type", "veth", "peer", "name", "new", "index", "21", "netns", l.name+"-2")
		for _, host := range []string{"2", "1"} {
			l.ip(t, "-n", l.name+"-"+host, "addr", "add", "10.1.0."+host+"/24", "dev", "new")
			l.ip(t, "-n", l.name+"-"+host, "link", "set", "new", "up")
		}
		if got := line(t, l.run(t, 2, "scan", "", "MESH_HOST=10.1.0.2")); got != "heard <nil>" {
			t.Errorf("a scan of the new interface prints %q, want a beacon", got)
		}
	})
	t.Run("loopback", func(t *testing.T) {
		t.Parallel()
		l := newLANLab(t, 2, true)
		l.ip(t, "-n", l.name+"-2", "link", "del", "eth0")
		for host := 1; host <= 2; host++ {
			line(t, l.run(t, host, "announce once", "", "MESH_HOST=127.0.0.1"))
			if got := line(t, l.run(t, host, "scan", "", "MESH_HOST=127.0.0.1")); got != "heard <nil>" {
				t.Errorf("a scan on host %d prints %q, want a beacon", host, got)
			}
		}
	})
	t.Run("ipv6 link-local", func(t *testing.T) {
		t.Parallel()
		l := newLANLab(t, 2, false)
		first := line(t, l.run(t, 1, "start", "s1"))
		second := line(t, l.run(t, 2, "find", "s2"))
		if first != "found [] <nil>" {
			t.Errorf("the first host prints %q, want no member", first)
		}
		if !strings.HasPrefix(second, "found [[fe80") || !strings.Contains(second, "%eth0") {
			t.Errorf("the second host prints %q, want a link-local address in the zone eth0", second)
		}
	})
}
