package tun

import (
	"cmp"
	"encoding/binary"
	"errors"
	"slices"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/google/nftables/userdata"
	"github.com/mdlayher/netlink"
	"golang.org/x/sys/unix"
)

const (
	batchTimeout       = 30 * time.Second // a batch takes milliseconds
	elementsPerMessage = 1000             // of at most 44 bytes each, in an attribute of at most 64 KiB
	anonymousSet       = "__set%d"        // the kernel chooses the number
	tableUserdata      = 6                // NFTA_TABLE_USERDATA
)

// batch is a transaction on one table of the family inet: the kernel applies all of its messages or none.
//
// The library encodes the expressions, but its Conn (v0.3.0) is not fit for a large table. It silently truncates a list
// of elements at 64 KiB. It asks for two answers to each rule, which overflow the socket after the kernel has committed.
// And it marks anonymous sets as big-endian, so that the program nft lists the names of interfaces wrongly.
type batch struct {
	table    string
	messages []netlink.Message
	sets     uint32 // the last ID of a set
	err      error  // the first of encoding; then nothing is sent
}

type attributes = netlink.AttributeEncoder

// add appends a message. In each kind of message, attribute 1 is the name of the table.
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

// setHead is a set without its elements.
type setHead struct {
	name    string
	keyType nftables.SetDatatype
	flags   uint32
	size    int
	timeout time.Duration // of elements; 0: none
}

// addSet returns the ID by which later messages of the batch refer to the set.
func (b *batch) addSet(s setHead) (id uint32) {
	b.sets++
	byteOrder := uint32(2) // of the keys, for the program nft: 1 is the host's, 2 is big-endian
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

// addRule appends a rule to its chain.
func (b *batch) addRule(r rule) {
	var exprs []expr.Any
	var checked byte // the family that the rule has checked already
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

// check returns the error that commit would return. The kernel rolls back a batch that has no end.
func (b *batch) check() error { return b.send() }

func batchMark(kind netlink.HeaderType) netlink.Message {
	return netlink.Message{
		Header: netlink.Header{Type: kind, Flags: netlink.Request},
		Data:   []byte{unix.AF_UNSPEC, unix.NFNETLINK_V0, 0, unix.NFNL_SUBSYS_NFTABLES},
	}
}

// send asks for an acknowledgement of the last message only. The kernel answers when it has ended the transaction, and
// puts all errors before that acknowledgement (nfnetlink_rcv_batch). So the first answer is the result.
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
