package proxy

import (
	"context"
	"net/netip"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/vpn/client/host"
	"gatemesh/vpn/packet"
)

func TestDialEndsAtICMPError(t *testing.T) {
	const v4, v6 = "192.0.2.5:80", "[2001:db8::5]:80"
	for _, c := range []struct {
		name, to string
		code     byte
		want     string
	}{
		{"host unreachable", v4, 1, "no route"},
		{"IPv4 prohibited", v4, 13, "no route"},
		{"no route", v6, 0, "unreachable"},
		{"IPv6 prohibited", v6, 1, "unreachable"},
		{"address unreachable", v6, 3, "unreachable"},
		{"port unreachable", v6, 4, "refused"},
	} {
		t.Run(c.name, func(t *testing.T) {
			s, err := newNetStack()
			must(t, err)
			defer s.Close()
			must(t, s.configure(prefixes("100.64.0.2/32 fd00::2/128"), host.DefaultMTU))
			go refuseAll(s, c.code)
			ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
			defer cancel()
			if _, err := s.dial(ctx, "tcp", netip.MustParseAddrPort(c.to)); err == nil || !strings.Contains(err.Error(), c.want) {
				t.Errorf("dial %s = %v, want an error with %q", c.to, err, c.want)
			}
		})
	}
}

// A program's keepalives end at the loopback port, so the proxy must send its own.
func TestIdleConnectionIsProbed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var stacks [2]*netStack
		for i, address := range []string{"100.64.0.2/32", "10.0.0.5/32"} {
			var err error
			stacks[i], err = newNetStack()
			must(t, err)
			defer stacks[i].Close()
			must(t, stacks[i].configure(prefixes(address), host.DefaultMTU))
		}
		go pump(stacks[0], stacks[1], new(atomic.Int64))
		go pump(stacks[1], stacks[0], new(atomic.Int64))
		listenAt(t, stacks[1], "10.0.0.5:7")
		conn, err := stacks[0].dialTCP(t.Context(), netip.MustParseAddrPort("10.0.0.5:7"))
		must(t, err)
		received := stacks[1].stack.Stats().TCP.ValidSegmentsReceived
		for hour := range 5 {
			before := received.Value()
			time.Sleep(time.Hour)
			if got := received.Value() - before; got < 59 {
				t.Errorf("the server has got %d probes in hour %d, want one a minute", got, hour)
			}
		}
		if conn.Broken() {
			t.Error("an idle connection has ended")
		}
	})
}

// refuseAll answers each packet of s with "destination unreachable" and a code, until s is closed.
func refuseAll(s *netStack, code byte) {
	buffers, sizes := [][]byte{make([]byte, host.DefaultMTU)}, []int{0}
	for {
		if _, err := s.Read(buffers, sizes, 0); err != nil {
			return
		}
		b, src, dst, ok := packet.ParseIP(packet.Unreachable(buffers[0][:sizes[0]], 0))
		if !ok {
			continue
		}
		icmp := b[packet.ByFamily(src, packet.IPv4Header, packet.IPv6Header):]
		icmp[1] = code
		packet.SetICMPChecksum(src, dst, icmp)
		_, _ = s.Write([][]byte{b}, 0)
	}
}
