package conntrack

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netns"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"
	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/checksum"
	"gvisor.dev/gvisor/pkg/tcpip/header"

	"gatemesh/internal/testenv"
)

const patience = 30 * time.Second

// host is a router in a network namespace of its own. The test writes packets to its only interface, and reads them back after
// forwarding. The rules translate to other ports than those of the test's copies, so only a copy can explain such a port.
type host struct {
	*testing.T
	conn
	tun *os.File
}

const rules = `table inet test { chain c { type nat hook postrouting priority srcnat;
	ct label set 103
	ip saddr 100.64.0.0/24 meta l4proto { tcp, udp } snat ip to 10.99.0.250:60000-60999
	ip6 saddr fd00::/64 meta l4proto { tcp, udp } snat ip6 to [fd99::250]:60000-60999
}; }`

// newHost moves the test's thread to the new namespace.
func newHost(t *testing.T) host {
	testenv.NeedKernel(t)
	testenv.NeedPrograms(t, "ip", "nft")
	t.Parallel()
	runtime.LockOSThread() // never unlocked: the thread ends with the test, and the namespace with the thread
	link := &netlink.Tuntap{
		LinkAttrs: netlink.LinkAttrs{Name: "t0"}, Mode: netlink.TUNTAP_MODE_TUN, Flags: netlink.TUNTAP_NO_PI, Queues: 1, NonPersist: true,
	}
	err := unix.Unshare(unix.CLONE_NEWNET)
	if err == nil {
		err = netlink.LinkAdd(link)
	}
	if err != nil {
		testenv.Missing(t, "this test needs network namespaces and TUN interfaces: %v", err)
	}
	h := host{T: t, tun: link.Fds[0]}
	t.Cleanup(func() { h.tun.Close() })
	h.shell(`ip link set t0 up; ip address add 192.0.2.1/32 dev t0; ip route add default dev t0; ip -6 route add default dev t0
		echo 1 >/proc/sys/net/ipv4/ip_forward; echo 1 >/proc/sys/net/ipv6/conf/all/forwarding; nft '` + rules + "'")
	h.conn, err = dial(0)
	h.check(err)
	t.Cleanup(func() { h.conn.Close() })
	return h
}

func (h host) check(err error) {
	h.Helper()
	if err != nil {
		h.Fatal(err)
	}
}

func (h host) shell(script string) {
	h.Helper()
	if out, err := exec.Command("sh", "-ec", script).CombinedOutput(); err != nil {
		h.Fatalf("run %q: %v: %s", script, err, out)
	}
}

// forEachKind runs a test on a new host, for both protocols and IP versions, or for the given protocol.
func forEachKind(t *testing.T, test func(h host, m Mapping), protocols ...uint8) {
	if protocols == nil {
		protocols = []uint8{TCP, UDP}
	}
	at := netip.MustParseAddrPort
	for _, protocol := range protocols {
		for version, m := range map[string]Mapping{
			"IPv4": {protocol, at("100.64.0.2:1000"), at("10.99.0.250:40000"), at("10.99.0.5:22")},
			"IPv6": {protocol, at("[fd00::2]:1000"), at("[fd99::250]:40000"), at("[fd99::5]:22")},
		} {
			t.Run(fmt.Sprintf("%s protocol %d", version, protocol), func(t *testing.T) { test(newHost(t), m) })
		}
	}
}

func nextPort(a netip.AddrPort) netip.AddrPort { return netip.AddrPortFrom(a.Addr(), a.Port()+1) }

// The variants of a mapping that share its reply tuple, its original tuple, and neither.
func otherDevice(m Mapping) Mapping { m.Device = nextPort(m.Device); return m }
func otherNAT(m Mapping) Mapping    { m.NAT = nextPort(m.NAT); return m }
func unrelated(m Mapping) Mapping   { return otherDevice(otherNAT(m)) }

// packet builds an IP packet without data. UDP ignores the TCP fields.
func packet(t tuple, flags header.TCPFlags, seq, ack uint32) []byte {
	src, dst := tcpip.AddrFromSlice(t.src.Addr().AsSlice()), tcpip.AddrFromSlice(t.dst.Addr().AsSlice())
	var transport header.Transport
	var b []byte
	if t.protocol == TCP {
		b = make([]byte, header.TCPMinimumSize)
		header.TCP(b).Encode(&header.TCPFields{SeqNum: seq, AckNum: ack, DataOffset: header.TCPMinimumSize, Flags: flags, WindowSize: 1000})
		transport = header.TCP(b)
	} else {
		b = make([]byte, header.UDPMinimumSize)
		header.UDP(b).SetLength(header.UDPMinimumSize)
		transport = header.UDP(b)
	}
	transport.SetSourcePort(t.src.Port())
	transport.SetDestinationPort(t.dst.Port())
	protocol := tcpip.TransportProtocolNumber(t.protocol)
	transport.SetChecksum(^checksum.Checksum(b, header.PseudoHeaderChecksum(protocol, src, dst, uint16(len(b)))))
	if t.src.Addr().Is6() {
		ip := make(header.IPv6, header.IPv6MinimumSize)
		ip.Encode(&header.IPv6Fields{PayloadLength: uint16(len(b)), TransportProtocol: protocol, HopLimit: 64, SrcAddr: src, DstAddr: dst})
		return append(ip, b...)
	}
	ip := make(header.IPv4, header.IPv4MinimumSize)
	ip.Encode(&header.IPv4Fields{TotalLength: uint16(len(ip) + len(b)), TTL: 64, Protocol: t.protocol, SrcAddr: src, DstAddr: dst})
	ip.SetChecksum(^ip.CalculateChecksum())
	return append(ip, b...)
}

// forward sends a packet through the host, and returns its tuple afterwards. UDP ignores the TCP fields.
func (h host) forward(t tuple, flags header.TCPFlags, seq, ack uint32) tuple {
	h.Helper()
	_, err := h.tun.Write(packet(t, flags, seq, ack))
	h.check(errors.Join(err, h.tun.SetReadDeadline(time.Now().Add(patience))))
	for {
		b := make([]byte, 1500)
		n, err := h.tun.Read(b)
		h.check(err)
		var ip header.Network = header.IPv4(b[:n])
		if header.IPVersion(b) == header.IPv6Version {
			ip = header.IPv6(b[:n])
		}
		if uint8(ip.TransportProtocol()) == t.protocol { // not ICMP
			at := func(a tcpip.Address, port uint16) netip.AddrPort {
				address, _ := netip.AddrFromSlice(a.AsSlice())
				return netip.AddrPortFrom(address, port)
			}
			ports := header.UDP(ip.Payload()) // TCP has them in the same place
			return tuple{t.protocol, at(ip.SourceAddress(), ports.SourcePort()), at(ip.DestinationAddress(), ports.DestinationPort())}
		}
	}
}

// translates reports whether packets of both directions are translated by m. The server sends first.
func (h host) translates(m Mapping, seq uint32) bool {
	h.Helper()
	return h.forward(m.reply(), header.TCPFlagAck, seq, seq).dst == m.Device && h.forward(m.original(), header.TCPFlagAck, seq, seq).src == m.NAT
}

// connect opens a flow by traffic, and returns m with the port that the rules have chosen. The next sequence numbers are 1.
func (h host) connect(m Mapping) Mapping {
	h.Helper()
	m.NAT = h.forward(m.original(), header.TCPFlagSyn, 0, 0).src
	h.forward(m.reply(), header.TCPFlagSyn|header.TCPFlagAck, 0, 1)
	h.forward(m.original(), header.TCPFlagAck, 1, 1)
	return m
}

func asHolder(netip.Addr) bool  { return true }
func asStandby(netip.Addr) bool { return false }

func (h host) mustApply(holds func(netip.Addr) bool, changes ...Change) {
	h.Helper()
	h.check(Table{}.Apply(changes, holds))
}

func (h host) expectMappings(when string, address netip.Addr, want ...Mapping) {
	h.Helper()
	got, err := Table{}.Dump(address, false)
	h.check(err)
	if len(got) != len(want) || slices.ContainsFunc(want, func(m Mapping) bool { return !slices.Contains(got, m) }) {
		h.Errorf("%s: the table has %v, want %v", when, got, want)
	}
}

func (h host) lifetime(m Mapping) time.Duration {
	h.Helper()
	e, err := h.get(m.original())
	h.check(err)
	return e.timeout
}

func TestCopyTranslates(t *testing.T) {
	forEachKind(t, func(h host, m Mapping) {
		for i := range uint32(2) { // the second copy renews the first, and the sequence numbers have moved on
			h.mustApply(asStandby, Change{Mapping: m})
			h.expectMappings("after Apply", m.NAT.Addr(), m)
			if !h.translates(m, 1+i<<30) {
				h.Errorf("copy %d does not translate", i+1)
			}
		}
		h.mustApply(asStandby, Change{otherNAT(m), true}, Change{otherDevice(m), true})
		h.expectMappings("after the end of other mappings", m.NAT.Addr(), m)
		h.mustApply(asStandby, Change{m, true}, Change{m, true})
		h.expectMappings("after the end", m.NAT.Addr())
		if h.translates(m, 1) {
			h.Error("an ended mapping translates")
		}
	})
}

func TestCopyKeepsReservedPort(t *testing.T) {
	forEachKind(t, func(h host, m Mapping) {
		m.NAT = netip.AddrPortFrom(m.NAT.Addr(), 700)
		h.mustApply(asStandby, Change{Mapping: m})
		h.expectMappings("after Apply", m.NAT.Addr(), m)
		if !h.translates(m, 1) {
			h.Error("the copy does not translate")
		}
		m.Device = netip.AddrPortFrom(m.Device.Addr(), 1024)
		if m.Valid() {
			h.Errorf("Valid() = true for %v, which gives a reserved port to an ordinary port; want false", m)
		}
	})
}

func TestCopyReplacesStaleEntries(t *testing.T) {
	forEachKind(t, func(h host, m Mapping) {
		for _, stale := range [][]Change{{{Mapping: otherNAT(m)}}, {{Mapping: otherDevice(m)}}, {{Mapping: otherNAT(m)}, {Mapping: otherDevice(m)}}} {
			h.mustApply(asStandby, stale...)
			h.mustApply(asStandby, Change{Mapping: m})
			h.expectMappings(fmt.Sprint("after ", stale), m.NAT.Addr(), m)
			if !h.translates(m, 1) {
				h.Errorf("no translation after %v", stale)
			}
		}
	})
}

// The entries of the holder of a NAT address are in use, so no change from another host may end or replace them.
func TestHolderOnlyAdds(t *testing.T) {
	forEachKind(t, func(h host, m Mapping) {
		m = h.connect(m)
		h.mustApply(asHolder, Change{Mapping: m}, Change{m, true}, Change{Mapping: otherNAT(m)}, Change{Mapping: otherDevice(m)}, Change{Mapping: unrelated(m)})
		h.expectMappings("at the holder", m.NAT.Addr(), m, unrelated(m))
		if m.Protocol == TCP && min(h.lifetime(m), h.lifetime(unrelated(m))) <= CopyLifetime {
			h.Error("a connection at the holder has the lifetime of a copy, and nobody renews it")
		}
		if !h.translates(m, 1) || !h.translates(unrelated(m), 1) {
			h.Error("a mapping does not translate")
		}
	})
}

func TestTakeOverExtendsLifetime(t *testing.T) {
	forEachKind(t, func(h host, m Mapping) {
		h.mustApply(asStandby, Change{Mapping: m})
		for _, takeOver := range []bool{false, true} {
			_, err := Table{}.Dump(m.NAT.Addr(), takeOver)
			h.check(err)
			wantLong := takeOver && m.Protocol == TCP
			if got := h.lifetime(m); (got > CopyLifetime) != wantLong {
				h.Errorf("after Dump(takeOver = %t) the lifetime is %v, want above %v: %t", takeOver, got, CopyLifetime, wantLong)
			}
		}
		h.mustApply(asStandby, Change{Mapping: m}) // the address has moved on
		if got := h.lifetime(m); got > CopyLifetime {
			h.Errorf("at a former holder the lifetime is %v, want at most %v", got, CopyLifetime)
		}
	})
}

// An idle connection may have been busy at another host, so its sequence numbers are far outside the entry's window.
func TestDumpMakesOriginalsLiberal(t *testing.T) {
	forEachKind(t, func(h host, m Mapping) {
		m = h.connect(m)
		if h.translates(m, 1<<30) {
			h.Fatal("the kernel does not check windows, so there is nothing to test")
		}
		h.expectMappings("after a handshake", m.NAT.Addr(), m)
		if !h.translates(m, 1<<30) {
			h.Error("segments outside the window are not translated")
		}
	}, TCP)
}

// watch runs Watch until the test ends, and returns a function that waits for the next change.
func (h host) watch(address netip.Addr) (next func() Change) {
	ns, err := netns.Get()
	h.check(err)
	changes := make(chan Change, 100)
	started := make(chan struct{}, 100)
	g, ctx := errgroup.WithContext(h.Context())
	g.Go(func() error {
		runtime.LockOSThread() // never unlocked: the thread ends with the goroutine
		if err := errors.Join(netns.Set(ns), ns.Close()); err != nil {
			return err
		}
		return Table{}.Watch(ctx, []netip.Addr{address}, func(c Change) { changes <- c }, func() { started <- struct{}{} })
	})
	h.Cleanup(func() { h.check(g.Wait()) })
	select {
	case <-started:
	case <-ctx.Done():
		h.Fatal(context.Cause(ctx))
	}
	var last Change
	return func() Change {
		h.Helper()
		for {
			select {
			case c := <-changes:
				if c != last { // a flow has several events
					last = c
					return c
				}
			case <-time.After(patience):
				h.Fatal("no change is reported")
			}
		}
	}
}

func TestWatch(t *testing.T) {
	forEachKind(t, func(h host, m Mapping) {
		next := h.watch(m.NAT.Addr())
		// Watch must ignore the events of Apply, DNS, flows without the NAT address, and a SYN without an answer.
		h.mustApply(asStandby, Change{Mapping: m}, Change{Mapping: m}, Change{m, true})
		h.connect(Mapping{Protocol: UDP, Device: m.Device, Remote: netip.AddrPortFrom(m.Remote.Addr(), 53)})
		h.connect(Mapping{Protocol: m.Protocol, Device: netip.AddrPortFrom(m.Remote.Addr().Next(), OrdinaryPorts.First), Remote: m.Remote})
		h.forward(tuple{TCP, m.Device, nextPort(m.Remote)}, header.TCPFlagSyn, 0, 0)

		first := h.connect(m)
		second := h.connect(otherDevice(m))
		if got, want := []Change{next(), next()}, []Change{{Mapping: first}, {Mapping: second}}; !slices.Equal(got, want) {
			h.Fatalf("Watch reports %v, want %v", got, want)
		}

		// The first flow ends, by its timeout or by two FINs.
		if m.Protocol == UDP {
			h.check(h.renew(first, 0))
			_, _ = h.get(first.original()) // a lookup removes the expired entry
		} else {
			if !h.translates(first, 1<<30) {
				h.Error("segments outside the window are not translated")
			}
			h.forward(first.original(), header.TCPFlagFin|header.TCPFlagAck, 1<<30, 1<<30)
			h.forward(first.reply(), header.TCPFlagFin|header.TCPFlagAck, 1<<30, 1<<30+1)
		}
		if got := next(); got != (Change{first, true}) {
			h.Errorf("Watch reports %v, want the end of %v", got, first)
		}
	})
}

func TestWatchWithoutEvents(t *testing.T) {
	newHost(t).shell("echo 0 >/proc/sys/net/netfilter/nf_conntrack_events")
	ctx, cancel := context.WithCancel(t.Context())
	if err := (Table{}).Watch(ctx, nil, nil, cancel); err == nil || !strings.Contains(err.Error(), "nf_conntrack_events") {
		t.Errorf("Watch = %v, want an error that names nf_conntrack_events", err)
	}
}

func TestFullTable(t *testing.T) {
	forEachKind(t, func(h host, m Mapping) {
		ending := unrelated(m)
		fits := unrelated(ending)
		h.check(errors.Join(h.create(m, time.Minute), h.create(ending, time.Minute)))
		err := h.apply([]Change{{Mapping: fits}, {Mapping: unrelated(fits)}, {Mapping: m}, {ending, true}}, asStandby, 1)
		if !errors.Is(err, ErrFull) {
			h.Errorf("apply of two new mappings with room for one = %v, want ErrFull", err)
		}
		h.expectMappings("with room for one entry", m.NAT.Addr(), m, fits)
		if h.lifetime(m) <= time.Minute {
			h.Error("a copy was not renewed")
		}
	})
}

func TestTranslatedEntries(t *testing.T) {
	forEachKind(t, func(h host, m Mapping) {
		expect := func(when string, want bool) {
			h.Helper()
			if got, err := (Table{}).HasTranslated(); got != want || err != nil {
				h.Errorf("%s: HasTranslated() = %v, %v; want %v", when, got, err, want)
			}
		}
		h.shell("nft 'table inet zones { chain c { type filter hook prerouting priority raw; th dport 23 ct zone set 7; th sport 23 ct zone set 7; }; }'")
		h.connect(Mapping{Protocol: m.Protocol, Device: m.Device, Remote: nextPort(m.Remote)})
		h.connect(Mapping{Protocol: UDP, Device: m.Device, Remote: netip.AddrPortFrom(m.Remote.Addr(), 53)})
		expect("with DNS and another program's zone", false)
		h.mustApply(asStandby, Change{Mapping: m})
		expect("with a copy", true)

		h.shell("nft 'insert rule inet test c th sport 1001 accept'") // without the label
		foreign := h.connect(otherDevice(m))
		h.check(Table{}.DeleteTranslated())
		expect("after DeleteTranslated", false)
		if _, err := h.get(foreign.original()); err != nil {
			h.Errorf("after DeleteTranslated, get of another program's entry = %v, want it kept", err)
		}
	})
}

// After Track, an inbound flow passes untranslated and with any sequence numbers, whatever entry it had before.
func TestTrack(t *testing.T) {
	const ack = header.TCPFlagAck
	for name, before := range map[string]func(h host, request, reply tuple){
		"unknown": func(host, tuple, tuple) {},
		"stale": func(h host, request, reply tuple) {
			h.forward(request, header.TCPFlagSyn, 0, 0)
			h.forward(reply, header.TCPFlagSyn|ack, 0, 1)
			h.forward(request, ack, 1, 1)
		},
		"translated": func(h host, request, reply tuple) {
			h.forward(reply, ack, 1, 1)
			h.forward(request, ack, 1, 1)
		},
	} {
		t.Run(name, func(t *testing.T) {
			forEachKind(t, func(h host, m Mapping) {
				f := Inbound{m.Protocol, m.Remote, m.Device}
				request := tuple{m.Protocol, m.Remote, m.Device}
				reply := m.original()
				before(h, request, reply)
				h.check(Table{}.Track([]Inbound{f}))
				for _, want := range []tuple{reply, request} {
					if got := h.forward(want, ack, 1<<30, 1<<30); got != want {
						h.Errorf("the packet %v is forwarded as %v, want it unchanged", want, got)
					}
				}
				e, err := h.get(request)
				h.check(err)
				if e.original != request {
					h.Errorf("the entry's original direction is %v, want %v", e.original, request)
				}
				if m.Protocol == TCP && !e.liberal {
					h.Error("the entry checks TCP windows, want it liberal")
				}
			})
		})
	}
}
