package packet

import (
	"net/netip"
	"testing"

	"github.com/google/go-cmp/cmp"
	"gvisor.dev/gvisor/pkg/tcpip/checksum"
	"gvisor.dev/gvisor/pkg/tcpip/header"

	"gatemesh/vpn/vpntest"
)

var (
	sender4, sender6 = netip.MustParseAddr("10.255.0.2"), netip.MustParseAddr("fd00::2")
	absent4, absent6 = netip.MustParseAddr("10.0.0.9"), netip.MustParseAddr("fd00::9")
)

// checkUnreachable fails unless gVisor reads e as the ICMP error "unreachable" about packet.
func checkUnreachable(tb testing.TB, e, packet []byte) {
	tb.Helper()
	packet, src, dst, _ := ParseIP(packet)
	whole, from, to, ok := ParseIP(e)
	if !ok || len(whole) != len(e) {
		tb.Fatalf("the error %x is not exactly one IP packet", e)
	}
	if from != dst || to != src {
		tb.Fatalf("the error goes from %v to %v, want from %v to %v", from, to, dst, src)
	}

	type message struct {
		Protocol, Type, Code uint8
		ChecksumsValid       bool
		Quote                []byte
	}
	var got, want message
	if src.Is4() {
		ip := header.IPv4(e)
		icmp := header.ICMPv4(ip.Payload())
		valid := ip.IsChecksumValid() && header.ICMPv4Checksum(icmp, 0) == icmp.Checksum()
		got = message{ip.Protocol(), uint8(icmp.Type()), uint8(icmp.Code()), valid, icmp.Payload()}
		want = message{
			Protocol:       uint8(header.ICMPv4ProtocolNumber),
			Type:           uint8(header.ICMPv4DstUnreachable),
			Code:           uint8(header.ICMPv4HostUnreachable),
			ChecksumsValid: true,
			Quote:          packet[:min(len(packet), 576-28)],
		}
	} else {
		ip := header.IPv6(e)
		icmp := header.ICMPv6(ip.Payload())
		pseudo := header.PseudoHeaderChecksum(header.ICMPv6ProtocolNumber, ip.SourceAddress(), ip.DestinationAddress(), uint16(len(icmp)))
		valid := checksum.Checksum(icmp, pseudo) == 0xffff
		got = message{ip.NextHeader(), uint8(icmp.Type()), uint8(icmp.Code()), valid, icmp.Payload()}
		want = message{
			Protocol:       uint8(header.ICMPv6ProtocolNumber),
			Type:           uint8(header.ICMPv6DstUnreachable),
			Code:           uint8(header.ICMPv6NetworkUnreachable),
			ChecksumsValid: true,
			Quote:          packet[:min(len(packet), 1280-48)],
		}
	}
	if diff := cmp.Diff(want, got); diff != "" {
		tb.Errorf("the ICMP error (-want +got):\n%s", diff)
	}
}

func TestUnreachable(t *testing.T) {
	udp := func(src, dst string, n int) []byte {
		return vpntest.Packet(netip.MustParseAddr(src), netip.MustParseAddr(dst), 17, make([]byte, n))
	}
	icmp := func(kind byte) []byte {
		return vpntest.Packet(sender4, absent4, ProtocolICMP, []byte{kind, 0, 0, 0, 0, 0, 0, 0})
	}
	// before is the number of an extension header, followed by that header
	icmp6 := func(kind byte, before ...byte) []byte {
		next := byte(ProtocolICMPv6)
		if len(before) > 0 {
			next = before[0]
		}
		return vpntest.Packet(sender6, absent6, next, append(before[min(1, len(before)):], kind, 0, 0, 0, 0, 0, 0, 0))
	}
	with := func(b []byte, at int, v byte) []byte {
		b[at] = v
		return b
	}
	hop := []byte{0, ProtocolICMPv6, 0, 0, 0, 0, 0, 0, 0}               // a hop-by-hop header of 8 bytes
	frag := []byte{44, 17, 0, 0, 8, 0, 0, 0, 0}                         // a later fragment
	first := []byte{44, ProtocolICMPv6, 0, 0, 1, 0, 0, 0, 0}            // a first fragment
	auth := []byte{51, ProtocolICMPv6, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0} // 12 bytes
	for name, test := range map[string]struct {
		packet    []byte
		wantError bool
	}{
		"UDP":                    {udp("10.255.0.2", "10.0.0.9", 30), true},
		"long":                   {udp("10.255.0.2", "10.0.0.9", 1400), true},
		"odd length":             {udp("10.255.0.2", "10.0.0.9", 31), true},
		"trailing bytes":         {append(udp("10.255.0.2", "10.0.0.9", 8), 1, 2, 3), true},
		"echo request":           {icmp(8), true},
		"destination broadcast":  {udp("10.255.0.2", "255.255.255.255", 8), false},
		"destination multicast":  {udp("10.255.0.2", "224.0.0.251", 8), false},
		"source multicast":       {udp("224.0.0.251", "10.0.0.9", 8), false},
		"source unspecified":     {udp("0.0.0.0", "10.0.0.9", 8), false},
		"source loopback":        {udp("127.0.0.1", "10.0.0.9", 8), false},
		"about unreachable":      {icmp(3), false},
		"about time exceeded":    {icmp(11), false},
		"about unknown":          {icmp(77), false},
		"first fragment":         {with(udp("10.255.0.2", "10.0.0.9", 30), 6, 0x20), true},
		"later fragment":         {with(udp("10.255.0.2", "10.0.0.9", 30), 7, 1), false},
		"header beyond the end":  {with(udp("10.255.0.2", "10.0.0.9", 8), 0, 0x4f), false},
		"header too short":       {with(udp("10.255.0.2", "10.0.0.9", 8), 0, 0x44), false},
		"nothing but a header":   {udp("10.255.0.2", "10.0.0.9", 0), false},
		"UDP6":                   {udp("fd00::2", "fd00::9", 30), true},
		"long6":                  {udp("fd00::2", "fd00::9", 1380), true},
		"odd length6":            {udp("fd00::2", "fd00::9", 31), true},
		"echo request6":          {icmp6(128), true},
		"about unreachable6":     {icmp6(1), false},
		"about redirect6":        {icmp6(137), false},
		"echo behind options6":   {icmp6(128, hop...), true},
		"error behind options6":  {icmp6(3, hop...), false},
		"error behind auth6":     {icmp6(3, auth...), false},
		"echo behind auth6":      {icmp6(128, auth...), true},
		"error in fragment6":     {icmp6(3, first...), false},
		"echo in fragment6":      {icmp6(128, first...), true},
		"later fragment6":        {icmp6(0, frag...), false},
		"options without end6":   {icmp6(0, 60, 60, 200), false},
		"destination multicast6": {udp("fd00::2", "ff02::2", 8), false},
		"source unspecified6":    {udp("::", "fd00::9", 8), false},
		"no packet":              {[]byte{1, 2, 3}, false},
	} {
		t.Run(name, func(t *testing.T) {
			e := Unreachable(test.packet, 0)
			if (e != nil) != test.wantError {
				t.Errorf("Unreachable = %x, want an error packet: %v", e, test.wantError)
			}
			if e == nil {
				return
			}
			checkUnreachable(t, e, test.packet)
			if again := Unreachable(e, 0); again != nil {
				t.Errorf("Unreachable(the error) = %x, want nil", again)
			}
		})
	}
}

func FuzzUnreachable(f *testing.F) {
	f.Add(vpntest.Packet(sender4, absent4, 17, make([]byte, 1400)))
	f.Add(vpntest.Packet(sender6, absent6, 44, []byte{58, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0}))
	f.Add(vpntest.Packet(sender6, absent6, 0, []byte{51, 255, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0}))
	f.Add(vpntest.EchoRequest(sender4, absent4, 1, 1, nil))
	f.Fuzz(func(t *testing.T, packet []byte) {
		if e := Unreachable(packet, 0); e != nil {
			checkUnreachable(t, e, packet)
		}
	})
}
