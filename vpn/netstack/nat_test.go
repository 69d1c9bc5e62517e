package netstack

import (
	"bytes"
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/vpn/packet"
)

// fakeSocket receives what the test puts into it.
type fakeSocket struct {
	arrivals chan inboundMessage
	closed   chan struct{}
	once     sync.Once
	mirror   bool // what is sent comes back, as data and as an error
}

func newFakeSocket(mirror bool) *fakeSocket {
	return &fakeSocket{arrivals: make(chan inboundMessage, 16), closed: make(chan struct{}), mirror: mirror}
}

func (s *fakeSocket) send(data []byte, to netip.AddrPort, _ ipFields) error {
	for _, p := range []icmpError{{}, portUnreachable(to.Addr())} {
		if s.mirror {
			select {
			case s.arrivals <- inboundMessage{peer: to, data: bytes.Clone(data), icmpError: p}:
			default:
			}
		}
	}
	return nil
}

func (s *fakeSocket) receive(deliver func(inboundMessage)) {
	for {
		select {
		case a := <-s.arrivals:
			deliver(a)
		case <-s.closed:
			return
		}
	}
}

func (s *fakeSocket) close() { s.once.Do(func() { close(s.closed) }) }

func noBranch(netip.Addr) string { return "" }

// testNAT is a translator on the fake clock.
type testNAT struct {
	*translator
	opened    []*fakeSocket
	delivered chan struct{}
}

// withNAT runs f in a synctest bubble, and checks that nothing is left after close. The translator has 3 sockets, 2 for
// one device, and 6 flows, 4 for one device.
func withNAT(t *testing.T, f func(t *testing.T, n *testNAT)) {
	synctest.Test(t, func(t *testing.T) {
		n := &testNAT{delivered: make(chan struct{}, 1)}
		open := func(netip.AddrPort) (socket, error) {
			n.opened = append(n.opened, newFakeSocket(false))
			return n.opened[len(n.opened)-1], nil
		}
		toDevice := func(_, _ netip.Addr, _, _ uint8, _ []byte) { n.delivered <- struct{}{} }
		n.translator = newTranslator(open, toDevice, NewQuota(3, 2, noBranch), NewQuota(6, 4, noBranch))
		f(t, n)
		n.close()
		for what, left := range map[string]int{
			"sockets":              n.sockets.inUse(),
			"flows":                n.flows.inUse(),
			"addresses with flows": len(n.flows.byAddr),
			"mappings":             len(n.mappings),
		} {
			if left != 0 {
				t.Errorf("after close, %d %s are left, want none", left, what)
			}
		}
	})
}

// answers reports whether a datagram at the first socket reaches the device.
func (n *testNAT) answers(peer netip.AddrPort) bool {
	n.opened[0].arrivals <- inboundMessage{peer: peer}
	synctest.Wait()
	select {
	case <-n.delivered:
		return true
	default:
		return false
	}
}

var devicePort = netip.AddrPortFrom(device4, 5000)

func serverPort(port uint16) netip.AddrPort { return netip.AddrPortFrom(server4.Addr(), port) }

func TestTranslatorTimeouts(t *testing.T) {
	for _, test := range []struct {
		name     string
		port     uint16
		answered bool
		lasts    time.Duration
	}{
		{"DNS", 53, false, 10 * time.Second},
		{"unanswered", 123, false, 30 * time.Second},
		{"answered", 443, true, 3 * time.Minute},
	} {
		for silence, want := range map[time.Duration]bool{test.lasts - time.Millisecond: true, test.lasts: false} {
			withNAT(t, func(t *testing.T, n *testNAT) {
				peer := serverPort(test.port)
				n.forward(devicePort, peer, nil, ipFields{})
				time.Sleep(time.Second) // out of step with the sweeper
				n.forward(devicePort, peer, nil, ipFields{})
				if test.answered {
					time.Sleep(2 * time.Second) // the timeout must count from the answer
					n.answers(peer)
				}
				time.Sleep(silence)
				if got := n.answers(peer); got != want {
					t.Errorf("%s: after %v an answer passes: %t, want %t", test.name, silence, got, want)
				}
				time.Sleep(answeredIdle + sweepInterval + time.Second)
				if n.sockets.inUse() != 0 {
					t.Errorf("%s: the socket is still open after the longest timeout", test.name)
				}
			})
		}
	}
}

func TestTranslatorEndsDNSWithLastAnswer(t *testing.T) {
	withNAT(t, func(t *testing.T, n *testNAT) {
		for range 2 { // glibc asks for A and AAAA from one port
			n.forward(devicePort, serverPort(53), nil, ipFields{})
		}
		for i := range 2 {
			if !n.answers(serverPort(53)) {
				t.Errorf("answer %d does not reach the device", i)
			}
		}
		if got := n.sockets.inUse(); got != 0 {
			t.Errorf("after the last answer, %d sockets are open, want none", got)
		}
	})
}

func TestTranslatorAdmitsOneAnswerToTFTP(t *testing.T) {
	withNAT(t, func(t *testing.T, n *testNAT) {
		expect := func(when string, peer netip.AddrPort, want bool) {
			t.Helper()
			if got := n.answers(peer); got != want {
				t.Errorf("%s: a datagram from %s passes: %t, want %t", when, peer, got, want)
			}
		}
		n.forward(devicePort, serverPort(70), nil, ipFields{})
		expect("after another request", serverPort(4000), false)
		n.forward(devicePort, serverPort(tftpPort), nil, ipFields{})
		expect("after the request", netip.AddrPortFrom(server4.Addr().Next(), 4000), false)
		expect("after the request", serverPort(4000), true)
		expect("during the transfer", serverPort(4001), false)
		expect("during the transfer", serverPort(4000), true)
		n.forward(devicePort, serverPort(tftpPort), nil, ipFields{})
		time.Sleep(unansweredIdle)
		expect("long after a request", serverPort(4001), false)
	})
}

func TestTranslatorLimits(t *testing.T) {
	withNAT(t, func(t *testing.T, n *testNAT) {
		a, b := device4, device4.Next()
		for _, step := range []struct {
			name     string
			device   netip.Addr
			from, to uint16 // ports
			want     error
		}{
			{name: "a's first socket", device: a, from: 1, to: 1},
			{name: "a's second socket", device: a, from: 2, to: 1},
			{name: "above a's limit of sockets", device: a, from: 3, to: 1, want: errQuota},
			{name: "a's third flow", device: a, from: 1, to: 2},
			{name: "a's fourth flow", device: a, from: 1, to: 3},
			{name: "above a's limit of flows", device: a, from: 1, to: 4, want: errQuota},
			{name: "an existing flow", device: a, from: 1, to: 1},
			{name: "b's first socket", device: b, from: 1, to: 1},
			{name: "above the limit of all sockets", device: b, from: 2, to: 1, want: errQuota},
			{name: "b's second flow", device: b, from: 1, to: 2},
			{name: "above the limit of all flows", device: b, from: 1, to: 3, want: errQuota},
		} {
			if err := n.forward(netip.AddrPortFrom(step.device, step.from), serverPort(step.to), nil, ipFields{}); err != step.want {
				t.Errorf("%s: forward = %v, want %v", step.name, err, step.want)
			}
		}
		time.Sleep(unansweredIdle + time.Second)
		if err := n.forward(netip.AddrPortFrom(a, 3), server4, nil, ipFields{}); err != nil {
			t.Errorf("after all flows have expired, forward = %v, want nil", err)
		}
	})
}

// A branch gets at most half of the free units, however many addresses it uses.
func TestQuotaOfBranches(t *testing.T) {
	q := NewQuota(4096, 256, func(a netip.Addr) string {
		if b := a.As4(); b[0] == 10 {
			return fmt.Sprint(b[1])
		}
		return ""
	})
	var releases []func()
	takeAll := func(address func(i int) netip.Addr) (n int) {
		for i := range 1 << 14 {
			if release := q.Take(address(i)); release != nil {
				releases = append(releases, release)
				n++
			}
		}
		return n
	}
	behind := func(branch byte) func(int) netip.Addr {
		return func(i int) netip.Addr { return netip.AddrFrom4([4]byte{10, branch, byte(i >> 8), byte(i)}) }
	}
	got := []int{takeAll(behind(1)), takeAll(behind(2)), takeAll(func(int) netip.Addr { return device4 })}
	if want := []int{2048, 1024, 78}; !slices.Equal(got, want) {
		t.Errorf("two branches and a device get %v, want %v", got, want)
	}
	for _, release := range releases {
		release()
	}
	if q.used != 0 {
		t.Errorf("after all releases, %d units are in use, want none", q.used)
	}
	if len(q.byAddr) != 0 || len(q.byBranch) != 0 {
		t.Errorf("after all releases, the quota counts the addresses %v and the branches %v, want none", q.byAddr, q.byBranch)
	}
}

// Eight devices, each with an IPv4 and an IPv6 address, take all that they can.
func TestQuotaLeavesRoomForOthers(t *testing.T) {
	q := NewQuota(maxConns, connsEach, noBranch)
	var got []int
	for i := range 17 {
		n := 0
		for q.Take(netip.AddrFrom4([4]byte{100, 64, 0, byte(i)})) != nil {
			n++
		}
		got = append(got, n)
	}
	if got[0] != connsEach {
		t.Errorf("the first address gets %d units, want %d", got[0], connsEach)
	}
	if got[16] < connsEach/4 {
		t.Errorf("the addresses get %v units, want at least %d for the last", got, connsEach/4)
	}
}

func TestFitDescriptors(t *testing.T) {
	for descriptors, want := range map[int][4]int{1 << 20: {4000, 256, 8000, 512}, 1000: {250, 125, 500, 250}} {
		a, b := NewQuota(4000, 256, noBranch), NewQuota(8000, 512, noBranch)
		fitDescriptors(descriptors, a, b)
		if got := [4]int{a.all, a.each, b.all, b.each}; got != want {
			t.Errorf("with %d descriptors, the total and per-address limits of two quotas are %v, want %v", descriptors, got, want)
		}
	}
}

func TestUserspacePermits(t *testing.T) {
	forbidAllButPort80 := func(_ uint8, _ netip.Addr, dst netip.AddrPort) bool { return dst.Port() != 80 }
	for _, test := range []struct {
		to                     string
		withoutRules, withRule bool
	}{
		{"192.0.2.1:7946", true, true}, // the engine's filter has decided
		{"169.254.169.254:80", false, true},
		{"169.254.169.254:81", false, false},
		{"[64:ff9b::192.0.2.1]:80", true, true},
		{"[64:ff9b::192.0.2.1]:7946", true, false},
		{"[64:ff9b::169.254.169.254]:80", false, false},
		{"[::ffff:192.0.2.1]:80", false, false},
		{"[fe80::1]:80", false, false},
		{"127.0.0.1:80", false, false},
		{"0.0.0.0:80", false, false},
	} {
		t.Run(test.to, func(t *testing.T) {
			to := netip.MustParseAddrPort(test.to)
			u := new(Stack)
			u.own.Store(new([]netip.Addr))
			if got := u.permits(packet.ProtocolTCP, device4, to); got != test.withoutRules {
				t.Errorf("without rules, permits = %t, want %t", got, test.withoutRules)
			}
			u.guards = forbidAllButPort80
			if got := u.permits(packet.ProtocolTCP, device4, to); got != test.withRule {
				t.Errorf("with a rule for port 80, permits = %t, want %t", got, test.withRule)
			}
		})
	}
}
