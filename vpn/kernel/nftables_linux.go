package kernel

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"net"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/google/nftables/userdata"
	"github.com/mdlayher/netlink"
	"go4.org/netipx"
	"golang.org/x/sys/unix"

	"gatemesh/vpn/conntrack"
)

const (
	batchTimeout       = 30 * time.Second // a batch takes milliseconds
	elementsPerMessage = 1000             // an element takes up to 44 bytes, and a netlink attribute holds up to 64 KiB
	anonymousSet       = "__set%d"        // the kernel chooses the number
	tableUserdata      = 6                // NFTA_TABLE_USERDATA
)

// batch is an nftables transaction on one inet table: the kernel applies all of its messages or none.
//
// batch is used instead of nftables.Conn (v0.3.0), which has three problems. Conn silently truncates element lists at 64 KiB. It
// requests two replies per rule, which for a large table overflow the socket after the commit. It also marks anonymous sets as
// big-endian, so nft prints interface names wrongly. The library is still used to encode the expressions.
type batch struct {
	table    string
	messages []netlink.Message
	sets     uint32 // last set ID assigned
	err      error  // first encoding error; if set, nothing is sent
}

type attributes = netlink.AttributeEncoder

// add appends a message. Attribute 1 is the table name in every message type.
func (b *batch) add(kind netlink.HeaderType, flags netlink.HeaderFlags, encode func(*attributes)) {
	a := netlink.NewAttributeEncoder()
	a.ByteOrder = binary.BigEndian
	a.String(unix.NFTA_TABLE_NAME, b.table)
	encode(a)
	data, err := a.Encode()
	b.err = cmp.Or(b.err, err)
	b.messages = append(b.messages, netlink.Message{
		Header: netlink.Header{Type: unix.NFNL_SUBSYS_NFTABLES<<8 | kind, Flags: netlink.Request | flags},
		Data:   append([]byte{unix.NFPROTO_INET, unix.NFNETLINK_V0, 0, 0}, data...),
	})
}

func nest(a *attributes, kind uint16, encode func(*attributes)) {
	a.Nested(kind, func(inner *attributes) error { encode(inner); return nil })
}

func (b *batch) addTable() {
	b.add(unix.NFT_MSG_NEWTABLE, netlink.Create, func(a *attributes) { a.Bytes(tableUserdata, commentData("managed by gatemesh")) })
}

// deleteTable deletes the table if it exists.
func (b *batch) deleteTable() {
	b.addTable()
	b.add(unix.NFT_MSG_DELTABLE, 0, func(*attributes) {})
}

func (b *batch) addChain(c nftables.Chain) {
	b.add(unix.NFT_MSG_NEWCHAIN, netlink.Create, func(a *attributes) {
		a.String(unix.NFTA_CHAIN_NAME, c.Name)
		if c.Hooknum == nil {
			return
		}
		a.String(unix.NFTA_CHAIN_TYPE, string(c.Type))
		nest(a, unix.NFTA_CHAIN_HOOK, func(a *attributes) {
			a.Uint32(unix.NFTA_HOOK_HOOKNUM, uint32(*c.Hooknum))
			a.Int32(unix.NFTA_HOOK_PRIORITY, int32(*c.Priority))
		})
	})
}

// setHead describes an nftables set, without its elements.
type setHead struct {
	name    string
	keyType nftables.SetDatatype
	flags   uint32
	size    int
	timeout time.Duration // element timeout; 0 means none
}

// addSet adds a set and returns the ID by which later messages in the batch refer to it.
func (b *batch) addSet(s setHead) (id uint32) {
	b.sets++
	byteOrder := uint32(2) // key byte order, for nft to display: 1 is host order, 2 is big-endian
	if s.keyType == nftables.TypeIFName {
		byteOrder = 1
	}
	b.add(unix.NFT_MSG_NEWSET, netlink.Create, func(a *attributes) {
		a.String(unix.NFTA_SET_NAME, s.name)
		a.Uint32(unix.NFTA_SET_ID, b.sets)
		a.Uint32(unix.NFTA_SET_FLAGS, s.flags)
		a.Uint32(unix.NFTA_SET_KEY_TYPE, s.keyType.GetNFTMagic())
		a.Uint32(unix.NFTA_SET_KEY_LEN, s.keyType.Bytes)
		nest(a, unix.NFTA_SET_DESC, func(a *attributes) { a.Uint32(unix.NFTA_SET_DESC_SIZE, uint32(s.size)) })
		a.Bytes(unix.NFTA_SET_USERDATA, userdata.AppendUint32(nil, userdata.NFTNL_UDATA_SET_KEYBYTEORDER, byteOrder))
		if s.timeout > 0 {
			a.Uint64(unix.NFTA_SET_TIMEOUT, uint64(s.timeout.Milliseconds()))
		}
	})
	return b.sets
}

// addLookup adds the anonymous set of a lookup, and returns the expression that searches the set.
func (b *batch) addLookup(l *lookup) expr.Any {
	head := setHead{name: anonymousSet, keyType: l.keyType, flags: unix.NFT_SET_ANONYMOUS | unix.NFT_SET_CONSTANT, size: len(l.elements)}
	if l.intervals {
		head.flags |= unix.NFT_SET_INTERVAL
	}
	id := b.addSet(head)
	for elements := range slices.Chunk(l.elements, elementsPerMessage) {
		b.add(unix.NFT_MSG_NEWSETELEM, netlink.Create, func(a *attributes) {
			a.String(unix.NFTA_SET_ELEM_LIST_SET, anonymousSet)
			a.Uint32(unix.NFTA_SET_ELEM_LIST_SET_ID, id)
			nest(a, unix.NFTA_SET_ELEM_LIST_ELEMENTS, func(a *attributes) {
				for _, e := range elements {
					nest(a, unix.NFTA_LIST_ELEM, func(a *attributes) { encodeElement(a, e) })
				}
			})
		})
	}
	return &expr.Lookup{SourceRegister: 1, SetName: anonymousSet, SetID: id, Invert: l.invert}
}

func encodeElement(a *attributes, e nftables.SetElement) {
	nest(a, unix.NFTA_SET_ELEM_KEY, func(a *attributes) { a.Bytes(unix.NFTA_DATA_VALUE, e.Key) })
	if e.IntervalEnd {
		a.Uint32(unix.NFTA_SET_ELEM_FLAGS, unix.NFT_SET_ELEM_INTERVAL_END)
	}
}

func (b *batch) addRule(r rule) {
	var exprs []expr.Any
	var checked byte // address family that the rule already matches on
	for _, t := range r.terms {
		b.err = cmp.Or(b.err, t.err)
		if t.family != 0 && (t.family != checked || len(t.exprs) == 0) {
			exprs, checked = append(exprs, loadMeta(expr.MetaKeyNFPROTO), is.compare([]byte{t.family})), t.family
		}
		if exprs = append(exprs, t.exprs...); t.lookup != nil {
			exprs = append(exprs, b.addLookup(t.lookup))
		}
	}
	b.add(unix.NFT_MSG_NEWRULE, netlink.Create|netlink.Append, func(a *attributes) {
		a.String(unix.NFTA_RULE_CHAIN, r.chain)
		a.Bytes(unix.NFTA_RULE_USERDATA, commentData(r.comment))
		nest(a, unix.NFTA_RULE_EXPRESSIONS, func(a *attributes) {
			for _, e := range exprs {
				a.Do(netlink.Nested|unix.NFTA_LIST_ELEM, func() ([]byte, error) { return expr.Marshal(unix.NFPROTO_INET, e) })
			}
		})
	})
}

// commit applies the batch. If the kernel refuses any part, nothing has changed.
func (b *batch) commit() error { return b.send(batchMark(unix.NFNL_MSG_BATCH_END)) }

// check does a dry run and returns the error that commit would return. The kernel rolls back a batch without an end marker.
func (b *batch) check() error { return b.send() }

func batchMark(kind netlink.HeaderType) netlink.Message {
	return netlink.Message{
		Header: netlink.Header{Type: kind, Flags: netlink.Request},
		Data:   []byte{unix.AF_UNSPEC, unix.NFNETLINK_V0, 0, unix.NFNL_SUBSYS_NFTABLES},
	}
}

// send sends the batch and requests an ACK for the last message only. The kernel replies after the transaction and sends all
// errors before that ACK (nfnetlink_rcv_batch), so the first reply is the result.
func (b *batch) send(end ...netlink.Message) error {
	if b.err != nil {
		return b.err
	}
	messages := slices.Concat([]netlink.Message{batchMark(unix.NFNL_MSG_BATCH_BEGIN)}, b.messages, end)
	messages[len(b.messages)].Header.Flags |= netlink.Acknowledge
	size := 0
	for _, m := range messages {
		size += unix.NLMSG_HDRLEN + len(m.Data)
	}
	conn, err := netlink.Dial(unix.NETLINK_NETFILTER, nil)
	if err != nil {
		return err
	}
	defer conn.Close()
	// The batch is one datagram. In a user namespace the buffer cannot exceed net.core.wmem_max.
	if err := errors.Join(conn.SetWriteBuffer(size), conn.SetDeadline(time.Now().Add(batchTimeout))); err != nil {
		return err
	}
	// Many errors overflow the receive buffer, and ENOBUFS would hide the first error.
	if err := conn.SetOption(netlink.NoENOBUFS, true); err != nil {
		return err
	}
	if _, err := conn.SendMessages(messages); err != nil {
		return err
	}
	_, err = conn.Receive()
	return err
}

// term is a match or a statement in an nft rule. The exprs field is what the kernel receives. The text field is the equivalent
// in nft syntax, used for hashes and diagnostics. TestTableEqualsItsText checks that the two agree. The zero term is a match
// against an empty set.
type term struct {
	text   string
	family byte // NFPROTO_IPV4 or NFPROTO_IPV6 if the term matches only that family
	exprs  []expr.Any
	lookup *lookup // evaluated after exprs
	err    error   // set if the term cannot be encoded
}

// lookup searches an anonymous set for the value that the expressions have loaded.
type lookup struct {
	keyType   nftables.SetDatatype
	intervals bool
	elements  []nftables.SetElement
	invert    bool
}

func newTerm(text string, exprs ...expr.Any) term { return term{text: text, exprs: exprs} }

// Statements.
var (
	accept         = newTerm("accept", &expr.Verdict{Kind: expr.VerdictAccept})
	drop           = newTerm("drop", &expr.Verdict{Kind: expr.VerdictDrop})
	returnToCaller = newTerm("return", &expr.Verdict{Kind: expr.VerdictReturn})
	counter        = newTerm("counter", &expr.Counter{})
	notrack        = newTerm("notrack", &expr.Notrack{})
	masquerade     = newTerm("masquerade", &expr.Masq{})
	rejectAsTCP    = newTerm("reject with tcp reset", &expr.Reject{Type: unix.NFT_REJECT_TCP_RST})
	clampToRoute   = newTerm("tcp option maxseg size set rt mtu",
		&expr.Rt{Register: 1, Key: expr.RtTCPMSS},
		&expr.Byteorder{SourceRegister: 1, DestRegister: 1, Op: expr.ByteorderHton, Len: 2, Size: 2},
		&expr.Exthdr{SourceRegister: 1, Op: expr.ExthdrOpTcpopt, Type: 2, Offset: 2, Len: 2})
)

func jump(chain string) term {
	return newTerm("jump "+chain, &expr.Verdict{Kind: expr.VerdictJump, Chain: chain})
}

// Bits of "ct status", from linux/netfilter/nf_conntrack_common.h.
const (
	statusConfirmed = 1 << 3
	statusDNAT      = 1 << 5
)

// Matches without parameters.
var (
	tcpSyn = tcpFlagWithoutReset("syn", 0x02)
	tcpFin = tcpFlagWithoutReset("fin", 0x01)

	isTCP = newTerm("meta l4proto tcp", loadMeta(expr.MetaKeyL4PROTO), is.compare([]byte{unix.IPPROTO_TCP}))
	isUDP = newTerm("meta l4proto udp", loadMeta(expr.MetaKeyL4PROTO), is.compare([]byte{unix.IPPROTO_UDP}))

	// tcpWithoutBareSyn must follow a term that matches only TCP.
	tcpWithoutBareSyn = newTerm("tcp flags & (syn | ack) != syn",
		&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseTransportHeader, Offset: 13, Len: 1}, keepBits([]byte{0x12}), isNot.compare([]byte{0x02}))

	ctInvalid      = ctBits("ct state invalid", expr.CtKeySTATE, expr.CtStateBitINVALID, isNot)
	ctNoFlow       = ctBits("ct state invalid,untracked", expr.CtKeySTATE, expr.CtStateBitINVALID|expr.CtStateBitUNTRACKED, isNot)
	ctEstablished  = ctBits("ct state established,related", expr.CtKeySTATE, expr.CtStateBitESTABLISHED|expr.CtStateBitRELATED, isNot)
	ctNewOrInvalid = ctBits("ct state invalid,new", expr.CtKeySTATE, expr.CtStateBitINVALID|expr.CtStateBitNEW, isNot)
	ctOriginal     = newTerm("ct direction original", &expr.Ct{Key: expr.CtKeyDIRECTION, Register: 1}, is.compare([]byte{0}))
	ctDNAT         = ctBits("ct status dnat", expr.CtKeySTATUS, statusDNAT, isNot)
	ctUnconfirmed  = ctBits("ct status & confirmed == 0", expr.CtKeySTATUS, statusConfirmed, is)

	notOfRoot = newTerm("meta skuid != 0", loadMeta(expr.MetaKeySKUID), isNot.compare(native32(0)))

	betweenOtherLinks = newTerm(fmt.Sprintf("iifgroup != %d oifgroup != %[1]d", interfaceGroup),
		loadMeta(expr.MetaKeyIIFGROUP), isNot.compare(native32(interfaceGroup)),
		loadMeta(expr.MetaKeyOIFGROUP), isNot.compare(native32(interfaceGroup)))
)

// relation is the comparison operator of a match, in nft syntax.
type relation string

const (
	is    relation = " "
	isNot relation = " != "
)

func (r relation) compare(value []byte) expr.Any {
	if r == isNot {
		return &expr.Cmp{Op: expr.CmpOpNeq, Register: 1, Data: value}
	}
	return &expr.Cmp{Op: expr.CmpOpEq, Register: 1, Data: value}
}

func loadMeta(key expr.MetaKey) expr.Any { return &expr.Meta{Key: key, Register: 1} }

func keepBits(mask []byte) expr.Any {
	return &expr.Bitwise{SourceRegister: 1, DestRegister: 1, Len: uint32(len(mask)), Mask: mask, Xor: make([]byte, len(mask))}
}

// loadTransportByte loads a byte of a protocol's header. Packets of other protocols do not match.
func loadTransportByte(protocol byte, offset uint32) []expr.Any {
	return []expr.Any{
		loadMeta(expr.MetaKeyL4PROTO), is.compare([]byte{protocol}),
		&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseTransportHeader, Offset: offset, Len: 1},
	}
}

func tcpFlagWithoutReset(name string, flag byte) term {
	const flagsOffset, rst = 13, 0x04
	return newTerm(fmt.Sprintf("tcp flags & (%s | rst) == %[1]s", name),
		append(loadTransportByte(unix.IPPROTO_TCP, flagsOffset), keepBits([]byte{flag | rst}), is.compare([]byte{flag}))...)
}

// udpTo matches datagrams for a port. It returns the zero term for port 0.
func udpTo(port uint16) term {
	if port == 0 {
		return term{}
	}
	return newTerm(fmt.Sprintf("udp dport %d", port), loadMeta(expr.MetaKeyL4PROTO), is.compare([]byte{unix.IPPROTO_UDP}),
		&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseTransportHeader, Offset: 2, Len: 2}, is.compare(binary.BigEndian.AppendUint16(nil, port)))
}

// toNATPorts matches the packets of a protocol for the ports that mappings of a NAT address use.
func toNATPorts(name string, protocol byte) term {
	return newTerm(fmt.Sprintf("%s dport >= %d", name, conntrack.FirstPort), loadMeta(expr.MetaKeyL4PROTO), is.compare([]byte{protocol}),
		&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseTransportHeader, Offset: 2, Len: 2},
		&expr.Cmp{Op: expr.CmpOpGte, Register: 1, Data: binary.BigEndian.AppendUint16(nil, conntrack.FirstPort)})
}

// snat translates the source to a NAT address. Unlike those of masquerade, its conntrack entries stay when the address is removed.
func (f ipFamily) snat(a netip.Addr) term {
	return newTerm(fmt.Sprintf("snat %s to %s-%d", f.header, netip.AddrPortFrom(a, conntrack.FirstPort), math.MaxUint16),
		&expr.Immediate{Register: 1, Data: a.AsSlice()},
		&expr.Immediate{Register: 2, Data: binary.BigEndian.AppendUint16(nil, conntrack.FirstPort)},
		&expr.Immediate{Register: 3, Data: binary.BigEndian.AppendUint16(nil, math.MaxUint16)},
		&expr.NAT{Type: expr.NATTypeSourceNAT, Family: uint32(f.number), RegAddrMin: 1, RegProtoMin: 2, RegProtoMax: 3, Specified: true})
}

func hasLabel(l conntrack.Label) term {
	return newTerm(fmt.Sprintf("ct label %d", l),
		&expr.Ct{Key: expr.CtKeyLABELS, Register: 1}, keepBits(l.Bits()), isNot.compare(make([]byte, len(l.Bits()))))
}

func setLabel(l conntrack.Label) term {
	return newTerm(fmt.Sprintf("ct label set %d", l),
		&expr.Immediate{Register: 1, Data: l.Bits()}, &expr.Ct{Key: expr.CtKeyLABELS, Register: 1, SourceRegister: true})
}

// ctBits returns a term that tests bits of a flow's conntrack state or status. The term masks the value with the given bits, and
// compares the result with zero. The last argument is the comparison operator.
func ctBits(text string, key expr.CtKey, bits uint32, toZero relation) term {
	return newTerm(text, &expr.Ct{Key: key, Register: 1}, keepBits(native32(bits)), toZero.compare(native32(0)))
}

// icmpTypes matches ICMP messages of a family by their type.
func icmpTypes(text string, family, protocol byte, keyType nftables.SetDatatype, types ...byte) term {
	t := term{text: text, family: family, exprs: loadTransportByte(protocol, 0), lookup: &lookup{keyType: keyType}}
	for _, kind := range types {
		t.lookup.elements = append(t.lookup.elements, nftables.SetElement{Key: []byte{kind}})
	}
	return t
}

// linkField selects the name of a packet's input or output interface.
type linkField struct {
	name string
	key  expr.MetaKey
}

var (
	iifname = linkField{"iifname", expr.MetaKeyIIFNAME}
	oifname = linkField{"oifname", expr.MetaKeyOIFNAME}
)

func (f linkField) match(r relation, name string) term {
	return newTerm(f.name+string(r)+quoted(name), loadMeta(f.key), r.compare(paddedName(name)))
}

// in returns a term that matches any of the interface names. Names that do not match validName are omitted, because nft could
// not load a saved ruleset that contains them.
func (f linkField) in(names []string) term {
	var texts []string
	set := &lookup{keyType: nftables.TypeIFName}
	for _, name := range names {
		if validName.MatchString(name) {
			texts, set.elements = append(texts, quoted(name)), append(set.elements, nftables.SetElement{Key: paddedName(name)})
		}
	}
	switch len(texts) {
	case 0:
		return term{}
	case 1:
		return newTerm(f.name+" "+braced(texts), loadMeta(f.key), is.compare(set.elements[0].Key))
	}
	return term{text: f.name + " " + braced(texts), exprs: []expr.Any{loadMeta(f.key)}, lookup: set}
}

// withinOneOf matches packets that enter and leave through the same interface, if that interface is in the given list.
func withinOneOf(names []string) term {
	var texts []string
	set := &lookup{keyType: nftables.MustConcatSetType(nftables.TypeIFName, nftables.TypeIFName)}
	for _, name := range names {
		if validName.MatchString(name) {
			texts = append(texts, quoted(name)+" . "+quoted(name))
			set.elements = append(set.elements, nftables.SetElement{Key: slices.Repeat(paddedName(name), 2)})
		}
	}
	if len(texts) == 0 {
		return term{}
	}
	return term{
		text: "iifname . oifname " + braced(texts), lookup: set,
		exprs: []expr.Any{loadMeta(iifname.key), &expr.Meta{Key: oifname.key, Register: 2}},
	}
}

func paddedName(name string) []byte {
	padded := make([]byte, unix.IFNAMSIZ)
	copy(padded, name)
	return padded
}

func quoted(name string) string { return `"` + name + `"` }

func braced(elements []string) string { return "{ " + strings.Join(elements, ", ") + " }" }

// addressField is the source or destination address of a packet.
type addressField string

const (
	saddr addressField = "saddr"
	daddr addressField = "daddr"
)

// local matches if the address belongs to the host. With the relation isNot, it matches all other addresses.
func (a addressField) local(r relation) term {
	return newTerm(fmt.Sprintf("fib %s type%slocal", a, r),
		&expr.Fib{Register: 1, FlagSADDR: a == saddr, FlagDADDR: a == daddr, ResultADDRTYPE: true}, r.compare(native32(unix.RTN_LOCAL)))
}

// routedTo matches if the host routes the address to the named interface.
func (a addressField) routedTo(name string) term {
	return newTerm(fmt.Sprintf("fib %s oifname %s", a, quoted(name)),
		&expr.Fib{Register: 1, FlagSADDR: a == saddr, FlagDADDR: a == daddr, ResultOIFNAME: true}, is.compare(paddedName(name)))
}

// any returns a term that matches all packets of the family.
func (f ipFamily) any() term { return term{text: "meta nfproto " + f.name, family: f.number} }

// in returns a term that matches packets whose address is within one of the prefixes. It returns the zero term if no prefix
// belongs to the family.
func (f ipFamily) in(a addressField, prefixes []netip.Prefix) term {
	return f.matchAddress(a, is, prefixes)
}

// notIn matches the family's packets whose address is in none of the prefixes.
func (f ipFamily) notIn(a addressField, prefixes []netip.Prefix) term {
	if t := f.matchAddress(a, isNot, prefixes); t.text != "" {
		return t
	}
	return f.any()
}

func (f ipFamily) matchAddress(a addressField, r relation, prefixes []netip.Prefix) term {
	if prefixes = ofFamily(prefixes, f.is); len(prefixes) == 0 {
		return term{}
	}
	var texts []string
	var builder netipx.IPSetBuilder // the kernel refuses intervals that overlap
	for _, p := range prefixes {
		texts = append(texts, p.Masked().String())
		builder.AddPrefix(p)
	}
	merged, err := builder.IPSet()
	load := f.loadAddress(a)
	t := term{text: fmt.Sprintf("%s %s%s%s", f.header, a, r, braced(texts)), family: f.number, exprs: []expr.Any{load}, err: err}
	switch p := prefixes[0].Masked(); {
	case err != nil:
	case len(prefixes) > 1:
		t.lookup = &lookup{keyType: f.addressType, intervals: true, elements: intervalElements(merged.Ranges()), invert: r == isNot}
	case p.Bits() > 0 && p.Bits()%8 == 0:
		load.Len = uint32(p.Bits() / 8)
		t.exprs = append(t.exprs, r.compare(p.Addr().AsSlice()[:load.Len]))
	default:
		t.exprs = append(t.exprs, keepBits(net.CIDRMask(p.Bits(), p.Addr().BitLen())), r.compare(p.Addr().AsSlice()))
	}
	return t
}

func (f ipFamily) loadAddress(a addressField) *expr.Payload {
	load := &expr.Payload{DestRegister: 1, Base: expr.PayloadBaseNetworkHeader, Offset: f.sourceOffset, Len: f.addressType.Bytes}
	if a == daddr {
		load.Offset += load.Len
	}
	return load
}

// intervalElements returns the start and the exclusive end of each range. The ranges must be ascending and not adjacent.
func intervalElements(ranges []netipx.IPRange) (elements []nftables.SetElement) {
	if first := ranges[0].From(); !first.IsUnspecified() { // the gap before the first range
		elements = append(elements, nftables.SetElement{Key: make([]byte, first.BitLen()/8), IntervalEnd: true})
	}
	for _, r := range ranges {
		elements = append(elements, nftables.SetElement{Key: r.From().AsSlice()})
		if end := r.To().Next(); end.IsValid() {
			elements = append(elements, nftables.SetElement{Key: end.AsSlice(), IntervalEnd: true})
		}
	}
	return elements
}
