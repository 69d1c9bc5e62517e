package conntrack

import (
	"encoding/binary"
	"net/netip"
	"time"

	"github.com/mdlayher/netlink"
	"golang.org/x/sys/unix"
)

// Message types, from linux/netfilter/nfnetlink_conntrack.h.
const (
	msgNew netlink.HeaderType = unix.NFNL_SUBSYS_CTNETLINK<<8 | iota
	msgGet
	msgDelete
)

// Attributes, from the same header. Each block is one level of nesting.
const (
	ctaTupleOrig  = 1
	ctaTupleReply = 2
	ctaStatus     = 3
	ctaProtoinfo  = 4
	ctaHelper     = 5
	ctaNATSrc     = 6
	ctaTimeout    = 7
	ctaZone       = 18
	ctaLabels     = 22

	ctaTupleIP    = 1
	ctaTupleProto = 2

	ctaIPv4Src = 1
	ctaIPv4Dst = 2
	ctaIPv6Src = 3
	ctaIPv6Dst = 4

	ctaProtoNum     = 1
	ctaProtoSrcPort = 2
	ctaProtoDstPort = 3

	ctaProtoinfoTCP = 1

	ctaTCPState      = 1
	ctaTCPFlagsOrig  = 4
	ctaTCPFlagsReply = 5

	ctaNATv4MinIP = 1
	ctaNATProto   = 3
	ctaNATv6MinIP = 4

	ctaNATPortMin = 1
	ctaNATPortMax = 2
)

// Values from linux/netfilter/nf_conntrack_common.h and nf_conntrack_tcp.h.
const (
	statusSeenReply = 1 << 1
	statusAssured   = 1 << 2
	statusConfirmed = 1 << 3
	statusSeqAdjust = 1 << 6
	statusFlowtable = 1 << 14

	tcpEstablished = 3
	tcpCloseWait   = 5
	tcpClose       = 8

	tcpBeLiberal = 0x08
	tcpMaxAckSet = 0x20
)

const headerSize = 4 // struct nfgenmsg

// tuple is one direction of a flow.
type tuple struct {
	protocol uint8
	src, dst netip.AddrPort
}

func (m Mapping) original() tuple { return tuple{m.Protocol, m.Device, m.Remote} }
func (m Mapping) reply() tuple    { return tuple{m.Protocol, m.Remote, m.NAT} }

// entry is an entry of the kernel's table, as a dump or an event describes it.
type entry struct {
	original, reply tuple
	zoned           bool          // the entry belongs to another program's conntrack zone
	labelled        bool          // it has the label Translated; events omit labels
	timeout         time.Duration // remaining lifetime
	tcpState        uint8         // 0 if an event omits the state
	status          uint32
	helped          bool // a helper, such as that for FTP, reads the packets
	liberal         bool // the kernel does not check TCP windows
}

func (e entry) mapping() Mapping {
	return Mapping{Protocol: e.original.protocol, Device: e.original.src, Remote: e.original.dst, NAT: e.reply.dst}
}

// isCopyable reports whether the entry's only translation is that of a Mapping.
func (e entry) isCopyable() bool {
	return e.mapping().Valid() && e.reply.src == e.original.dst && !e.zoned && !e.isDNS()
}

func (e entry) isDNS() bool { return e.original.protocol == UDP && e.original.dst.Port() == 53 }

// isOurs reports whether a gateway has translated the flow. In their own zones, programs such as OVN use all labels as
// one number.
func (e entry) isOurs() bool { return e.labelled && !e.zoned }

// isOpen reports whether the entry is that of a TCP connection that can carry data, or of a UDP flow other than DNS.
func (e entry) isOpen() bool {
	if e.original.protocol == TCP {
		return e.tcpState >= tcpEstablished && e.tcpState <= tcpCloseWait
	}
	return e.original.protocol == UDP && !e.isDNS()
}

func (e entry) hasClosed() bool { return e.tcpState > tcpCloseWait && e.tcpState <= tcpClose }

// decodeEntry decodes the payload of a ctnetlink message.
func decodeEntry(b []byte) (e entry, err error) {
	d, err := netlink.NewAttributeDecoder(b[min(len(b), headerSize):])
	if err != nil {
		return e, err
	}
	d.ByteOrder = binary.BigEndian
	for d.Next() {
		switch d.Type() {
		case ctaTupleOrig:
			d.Nested(e.original.decode)
		case ctaTupleReply:
			d.Nested(e.reply.decode)
		case ctaTimeout:
			e.timeout = time.Duration(d.Uint32()) * time.Second
		case ctaStatus:
			e.status = d.Uint32()
		case ctaHelper:
			e.helped = true
		case ctaZone:
			e.zoned = true
		case ctaLabels:
			labels := d.Bytes()
			e.labelled = Translated.In(labels)
		case ctaProtoinfo:
			d.Nested(e.decodeProtoinfo)
		}
	}
	return e, d.Err()
}

// eachNested calls visit for the attributes of the nested attribute at which d stands.
func eachNested(d *netlink.AttributeDecoder, visit func(*netlink.AttributeDecoder)) {
	d.Nested(func(inner *netlink.AttributeDecoder) error {
		for inner.Next() {
			visit(inner)
		}
		return nil
	})
}

func (e *entry) decodeProtoinfo(d *netlink.AttributeDecoder) error {
	for d.Next() {
		if d.Type() != ctaProtoinfoTCP {
			continue
		}
		eachNested(d, func(d *netlink.AttributeDecoder) {
			switch d.Type() {
			case ctaTCPState:
				e.tcpState = d.Uint8()
			case ctaTCPFlagsOrig:
				e.liberal = d.Uint16()>>8&tcpBeLiberal != 0
			}
		})
	}
	return nil
}

func (t *tuple) decode(d *netlink.AttributeDecoder) error {
	var src, dst netip.Addr
	var srcPort, dstPort uint16
	for d.Next() {
		switch d.Type() {
		case ctaTupleIP:
			eachNested(d, func(d *netlink.AttributeDecoder) {
				switch d.Type() {
				case ctaIPv4Src, ctaIPv6Src:
					src, _ = netip.AddrFromSlice(d.Bytes())
				case ctaIPv4Dst, ctaIPv6Dst:
					dst, _ = netip.AddrFromSlice(d.Bytes())
				}
			})
		case ctaTupleProto:
			eachNested(d, func(d *netlink.AttributeDecoder) {
				switch d.Type() {
				case ctaProtoNum:
					t.protocol = d.Uint8()
				case ctaProtoSrcPort:
					srcPort = d.Uint16()
				case ctaProtoDstPort:
					dstPort = d.Uint16()
				}
			})
		}
	}
	t.src, t.dst = netip.AddrPortFrom(src, srcPort), netip.AddrPortFrom(dst, dstPort)
	return nil
}

type encoder = netlink.AttributeEncoder

func nest(e *encoder, kind uint16, encode func(*encoder)) {
	e.Nested(kind, func(inner *encoder) error { encode(inner); return nil })
}

// byVersion returns the value for the IP version of an address.
func byVersion[T any](a netip.Addr, ipv4, ipv6 T) T {
	if a.Is4() {
		return ipv4
	}
	return ipv6
}

func encodeTuple(e *encoder, kind uint16, t tuple) {
	nest(e, kind, func(e *encoder) {
		nest(e, ctaTupleIP, func(e *encoder) {
			e.Bytes(byVersion[uint16](t.src.Addr(), ctaIPv4Src, ctaIPv6Src), t.src.Addr().AsSlice())
			e.Bytes(byVersion[uint16](t.dst.Addr(), ctaIPv4Dst, ctaIPv6Dst), t.dst.Addr().AsSlice())
		})
		nest(e, ctaTupleProto, func(e *encoder) {
			e.Uint8(ctaProtoNum, t.protocol)
			e.Uint16(ctaProtoSrcPort, t.src.Port())
			e.Uint16(ctaProtoDstPort, t.dst.Port())
		})
	})
}

// encodeLiberal switches the checks of TCP windows off for an entry. While another host carries the connection, the
// entry's sequence numbers become stale, and the kernel would then treat all segments as invalid. A state of 0 is
// omitted. The flags in the argument clear are cleared.
func encodeLiberal(e *encoder, state, clear uint8) {
	nest(e, ctaProtoinfo, func(e *encoder) {
		nest(e, ctaProtoinfoTCP, func(e *encoder) {
			if state != 0 {
				e.Uint8(ctaTCPState, state)
			}
			e.Bytes(ctaTCPFlagsOrig, []byte{tcpBeLiberal, tcpBeLiberal | clear}) // flags and mask
			e.Bytes(ctaTCPFlagsReply, []byte{tcpBeLiberal, tcpBeLiberal | clear})
		})
	})
}

// encodeCopy encodes the lifetime and the TCP state of a copy.
func encodeCopy(e *encoder, m Mapping, lifetime time.Duration) {
	e.Uint32(ctaTimeout, uint32(lifetime/time.Second))
	if m.Protocol == TCP {
		encodeLiberal(e, tcpEstablished, 0)
	}
}

// encodeNAT encodes the translation of a new entry. The kernel wants the reply tuple without the translation, and the
// translation apart. It accepts a translated reply tuple too, but then translates no packet.
func encodeNAT(e *encoder, m Mapping) {
	encodeTuple(e, ctaTupleReply, tuple{m.Protocol, m.Remote, m.Device})
	nest(e, ctaNATSrc, func(e *encoder) {
		e.Bytes(byVersion[uint16](m.NAT.Addr(), ctaNATv4MinIP, ctaNATv6MinIP), m.NAT.Addr().AsSlice())
		nest(e, ctaNATProto, func(e *encoder) {
			e.Uint16(ctaNATPortMin, m.NAT.Port())
			e.Uint16(ctaNATPortMax, m.NAT.Port())
		})
	})
}
