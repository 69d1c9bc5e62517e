package tun

import (
	"bytes"
	"encoding/binary"
	"net/netip"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/google/nftables/xt"
	"golang.org/x/sys/unix"
)

// probe is a symbolic packet for simulating firewall rules: it represents all forwarded device packets that match its known
// bits.
type probe struct {
	devices  netip.Prefix
	tunnel   port // the gateway's interface
	uplink   port // the other interface
	protocol byte // 0: any
	reply    bool // a reply to a device; otherwise the first packet from a device
	routed   bool // untracked by conntrack, see Networks.Routed
}

// port identifies a network interface. Zero fields are unknown.
type port struct {
	name  string
	index int
}

// match says whether a condition holds for the packets of a probe.
type match int

const (
	never match = iota
	maybe       // for some packets, or the condition is unsupported
	always
)

func (m match) invertedIf(invert bool) match {
	if invert {
		return always - m
	}
	return m
}

// registers models the registers of an nftables rule. known masks the known bits; unknown bits of value are 0.
type registers struct{ value, known [80]byte }

// offsetOf returns a register's byte offset. Numbers below 8 are 16-byte registers, which alias the 4-byte registers.
func offsetOf(register uint32) int {
	if register < unix.NFT_REG32_00 {
		return int(register) * 16
	}
	return int(register-unix.NFT_REG32_00)*4 + 16
}

// put stores value at an offset and marks everything after it as unknown. known masks the known bits; nil means all.
func (b *registers) put(at int, value, known []byte) {
	if known == nil {
		known = bytes.Repeat([]byte{0xff}, len(value))
	}
	clear(b.value[at:])
	clear(b.known[at:])
	copy(b.value[at:], value)
	copy(b.known[at:], known)
}

func (b *registers) equals(at int, data []byte) match {
	m := always
	for i, d := range data {
		if d&b.known[at+i] != b.value[at+i] {
			return never
		}
		if b.known[at+i] != 0xff {
			m = maybe
		}
	}
	return m
}

// within matches the register against the interval [from, to). A nil to means no upper bound.
func (b *registers) within(at int, from, to []byte) match {
	least := b.value[at : at+len(from)]
	most := bytes.Clone(least)
	for i := range most {
		most[i] |= ^b.known[at+i]
	}
	switch {
	case bytes.Compare(most, from) < 0 || to != nil && bytes.Compare(least, to) >= 0:
		return never
	case bytes.Compare(least, from) >= 0 && (to == nil || bytes.Compare(most, to) < 0):
		return always
	}
	return maybe
}

// hits matches the register against the i-th element of a set.
func (b *registers) hits(at int, s set, i int) match {
	switch e := s.elements[i]; {
	case e.IntervalEnd:
		return never
	case len(e.Key) == 0 || len(e.KeyEnd) > 0: // catch-all element, or concatenated ranges
		return maybe
	case !s.intervals:
		return b.equals(at, e.Key)
	case i+1 < len(s.elements):
		return b.within(at, e.Key, s.elements[i+1].Key)
	default:
		return b.within(at, e.Key, nil)
	}
}

// load evaluates e if it is an expression that loads a register, and reports whether it is.
func (p probe) load(b *registers, e expr.Any) bool {
	switch e := e.(type) {
	case *expr.Meta:
		b.put(offsetOf(e.Register), p.meta(e.Key), nil)
	case *expr.Ct:
		var value, known []byte
		if e.Key == expr.CtKeySTATE {
			value = native32(p.state())
		} else if e.Key == expr.CtKeySTATUS {
			value, known = native32(0), native32(1<<5) // no port forward (IPS_DST_NAT)
		}
		b.put(offsetOf(e.Register), value, known)
	case *expr.Payload:
		var value, known []byte
		if h, end := p.header(), e.Offset+e.Len; e.Base == expr.PayloadBaseNetworkHeader && end <= ipv6Header {
			value, known = h.value[e.Offset:end], h.known[e.Offset:end]
		}
		b.put(offsetOf(e.DestRegister), value, known)
	case *expr.Bitwise: // a shift has no mask, so its result is unknown
		at, n := offsetOf(e.SourceRegister), min(len(e.Mask), len(e.Xor))
		value, known := make([]byte, n), make([]byte, n)
		for i := range n {
			known[i] = b.known[at+i] | ^e.Mask[i]
			value[i] = (b.value[at+i]&e.Mask[i] ^ e.Xor[i]) & known[i]
		}
		b.put(offsetOf(e.DestRegister), value, known)
	default:
		return false
	}
	return true
}

// meta returns the value of `meta KEY`, or nil if it is unknown.
func (p probe) meta(key expr.MetaKey) []byte {
	in, out := p.tunnel, p.uplink
	if p.reply {
		in, out = out, in
	}
	switch {
	case key == expr.MetaKeyIIFNAME && in.name != "":
		return interfaceName(in.name)
	case key == expr.MetaKeyOIFNAME && out.name != "":
		return interfaceName(out.name)
	case key == expr.MetaKeyIIF && in.index != 0:
		return native32(uint32(in.index))
	case key == expr.MetaKeyOIF && out.index != 0:
		return native32(uint32(out.index))
	case key == expr.MetaKeyNFPROTO:
		return []byte{byte(p.family()), 0, 0, 0}
	case key == expr.MetaKeyL4PROTO && p.protocol != 0:
		return []byte{p.protocol, 0, 0, 0}
	}
	return nil
}

// header returns the known bits of the probe's IP header.
func (p probe) header() (h registers) {
	protocol, address := 9, 12
	if p.devices.Addr().Is6() {
		protocol, address = 6, 8
	}
	if p.protocol != 0 {
		h.put(protocol, []byte{p.protocol}, nil)
	}
	devices := ipNet(p.devices.Masked())
	if p.reply {
		address += len(devices.IP)
	}
	h.put(address, devices.IP, devices.Mask)
	return h
}

func (p probe) family() nftables.TableFamily {
	if p.devices.Addr().Is4() {
		return nftables.TableFamilyIPv4
	}
	return nftables.TableFamilyIPv6
}

// xtState is like state, but for iptables, where only the untracked bit differs (xt_conntrack.h XT_CONNTRACK_STATE_UNTRACKED).
func (p probe) xtState() uint32 {
	if p.routed {
		return 1 << 8
	}
	return p.state()
}

// state returns the probe's conntrack state bit.
func (p probe) state() uint32 {
	if p.routed {
		return expr.CtStateBitUNTRACKED
	}
	if p.reply {
		return expr.CtStateBitESTABLISHED
	}
	return expr.CtStateBitNEW
}

// matches evaluates an xt match of iptables-nft.
func (p probe) matches(m *expr.Match) match {
	switch info := m.Info.(type) {
	case *xt.Comment:
		return always
	case *xt.ConntrackMtinfo3:
		const snat = 1 << 6 // an additional state that replies may have
		if xt.ConntrackFlags(info.MatchFlags)&^xt.ConntrackStateAlias != xt.ConntrackState || info.StateMask&snat != 0 {
			return maybe
		}
		return always.invertedIf(uint32(info.StateMask)&p.xtState() == 0).invertedIf(info.InvertFlags != 0)
	}
	return maybe
}

func interfaceName(name string) []byte {
	b := make([]byte, unix.IFNAMSIZ)
	copy(b, name)
	return b
}

func native32(v uint32) []byte { return binary.NativeEndian.AppendUint32(nil, v) }
