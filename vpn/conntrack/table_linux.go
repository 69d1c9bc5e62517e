package conntrack

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/mdlayher/netlink"
	"golang.org/x/sys/unix"
)

const (
	eventBuffer   = 8 << 20  // bytes; about 6,000 events
	messageBuffer = 32 << 10 // bytes; the kernel fills no more in one datagram of a dump
)

// Watch calls visit for each change that traffic or a timeout causes to the mappings of the NAT addresses, until ctx
// ends. A TCP connection is reported when it is established. Watch calls missed when changes may have gone unreported:
// at the start, and when the socket overflows. Neither function may block.
//
// Watch and Dump make the TCP entries that they report liberal, so that the connections can return from another host.
func (Table) Watch(ctx context.Context, addresses []netip.Addr, visit func(Change), missed func()) error {
	if readSetting("nf_conntrack_events", 1) == 0 {
		return errors.New("watch connections: net.netfilter.nf_conntrack_events is 0")
	}
	const groups = 1<<(unix.NFNLGRP_CONNTRACK_NEW-1) |
		1<<(unix.NFNLGRP_CONNTRACK_UPDATE-1) |
		1<<(unix.NFNLGRP_CONNTRACK_DESTROY-1)
	events, err := dial(groups)
	if err != nil {
		return err
	}
	defer events.Close()
	defer context.AfterFunc(ctx, func() { events.Close() })()
	_ = events.SetReadBuffer(eventBuffer) // a smaller buffer only overflows sooner
	c, err := dial(0)
	if err != nil {
		return err
	}
	defer c.Close()
	missed()
	for {
		messages, err := events.Receive()
		switch {
		case ctx.Err() != nil:
			return nil
		case errors.Is(err, unix.ENOBUFS):
			missed()
		case err != nil:
			return fmt.Errorf("watch connections: %w", err)
		}
		for _, m := range messages {
			if change, ok := changeOf(m); ok && slices.Contains(addresses, change.NAT.Addr()) {
				visit(change)
				if change.Protocol == TCP && !change.Ended {
					_ = c.makeLiberal(change.Mapping) // the entry may be gone; otherwise Dump tries again
				}
			}
		}
	}
}

// changeOf decodes an event. It ignores the events that a program caused, such as those of Apply.
func changeOf(m netlink.Message) (c Change, ok bool) {
	if m.Header.PID != 0 {
		return c, false
	}
	e, err := decodeEntry(m.Data)
	c = Change{e.mapping(), m.Header.Type == msgDelete || e.hasClosed()}
	return c, err == nil && e.isCopyable() && (c.Ended || c.Protocol == UDP || e.tcpState == tcpEstablished)
}

// Dump returns the open mappings of a NAT address. A host that has just taken the address passes takeOver, which gives
// its copies of TCP connections the full lifetime.
func (Table) Dump(address netip.Addr, takeOver bool) (all []Mapping, err error) {
	c, err := dial(0)
	if err != nil {
		return nil, err
	}
	defer c.Close()
	var strict, copies []Mapping
	err = c.dump(byVersion[uint8](address, unix.AF_INET, unix.AF_INET6), func(e entry) bool {
		if m := e.mapping(); m.NAT.Addr() == address && e.isCopyable() && e.isOpen() {
			all = append(all, m)
			if m.Protocol == TCP && !e.liberal {
				strict = append(strict, m)
			}
			if takeOver && e.tcpState == tcpEstablished && e.timeout <= CopyLifetime {
				copies = append(copies, m)
			}
		}
		return true
	})
	for _, m := range strict {
		if failure := c.makeLiberal(m); err == nil {
			err = ignoreMissing(failure)
		}
	}
	lifetime := establishedLifetime()
	for _, m := range copies {
		if failure := c.renew(m, lifetime); err == nil {
			err = ignoreMissing(failure)
		}
	}
	if err != nil {
		return nil, fmt.Errorf("read the connections of %s: %w", address, err)
	}
	return all, nil
}

// Apply copies another host's changes into the table. The changes must be valid. holds reports whether this host holds
// a NAT address. The entries of a holder are in use, so Apply then only adds the missing entries.
//
// Apply continues after an error, and returns the first. It adds no entry to a table that is three quarters full, and
// then returns an error that wraps ErrFull.
func (Table) Apply(changes []Change, holds func(netip.Addr) bool) error {
	c, err := dial(0)
	if err != nil {
		return err
	}
	defer c.Close()
	limit := cmp.Or(readSetting("nf_conntrack_max", 0), math.MaxInt32) // 0: unlimited
	return c.apply(changes, holds, limit/4*3-readSetting("nf_conntrack_count", 0))
}

// apply implements Apply, for a table with room for that many more entries.
func (c conn) apply(changes []Change, holds func(netip.Addr) bool, room int) (first error) {
	established := establishedLifetime()
	for _, change := range changes {
		m := change.Mapping
		holder := holds(m.NAT.Addr())
		had, err := c.get(m.original())
		exists := err == nil
		same := had.mapping() == m
		switch err = ignoreMissing(err); {
		case err != nil:
		case holder && (exists || change.Ended): // a holder only adds
		case change.Ended && !same: // the entry, if any, belongs to another mapping
		case change.Ended:
			err = c.delete(ctaTupleOrig, m.original())
		case same:
			err = ignoreMissing(c.renew(m, CopyLifetime))
		case room <= 0:
			err = ErrFull
		case holder && m.Protocol == TCP:
			room--
			err = ignoreExisting(c.create(m, established))
		case holder:
			room--
			err = ignoreExisting(c.create(m, CopyLifetime))
		default:
			room--
			err = c.replace(m)
		}
		if err != nil && first == nil {
			first = fmt.Errorf("copy a connection: %w", err)
		}
	}
	return first
}

// Translate sets the NAT field of each mapping to the source that the host has given to its flow. The field stays zero
// if the flow is not tracked or not translated.
func (Table) Translate(flows []Mapping) error {
	c, err := dial(0)
	if err != nil {
		return err
	}
	defer c.Close()
	for i, m := range flows {
		e, err := c.get(m.original())
		if ignoreMissing(err) != nil {
			return fmt.Errorf("read a tracked connection: %w", err)
		}
		// the kernel also finds an entry by its reply tuple
		if err == nil && e.original == m.original() && e.reply.dst != m.Device {
			flows[i].NAT = e.reply.dst
		}
	}
	return nil
}

// HasTranslated reports whether a connection with the label Translated is open.
func (Table) HasTranslated() (found bool, err error) {
	c, err := dial(0)
	if err != nil {
		return false, err
	}
	defer c.Close()
	err = c.dump(unix.AF_UNSPEC, func(e entry) bool {
		found = e.isOurs() && e.isOpen()
		return !found
	})
	if err != nil {
		return false, fmt.Errorf("read the connection tracking table: %w", err)
	}
	return found, nil
}

// DeleteTranslated deletes the TCP and UDP entries that have the label Translated.
func (Table) DeleteTranslated() error {
	c, err := dial(0)
	if err != nil {
		return err
	}
	defer c.Close()
	var all []tuple
	err = c.dump(unix.AF_UNSPEC, func(e entry) bool {
		if e.isOurs() && (e.original.protocol == TCP || e.original.protocol == UDP) {
			all = append(all, e.original)
		}
		return true
	})
	for _, t := range all {
		if failure := c.delete(ctaTupleOrig, t); err == nil {
			err = failure
		}
	}
	if err != nil {
		return fmt.Errorf("delete tracked connections: %w", err)
	}
	return nil
}

// readSetting returns the value of a sysctl in net.netfilter, or the fallback if it cannot be read.
func readSetting(name string, fallback int) int {
	b, _ := os.ReadFile("/proc/sys/net/netfilter/" + name)
	if n, err := strconv.Atoi(strings.TrimSpace(string(b))); err == nil {
		return n
	}
	return fallback
}

func establishedLifetime() time.Duration {
	const fiveDays = 5 * 24 * 60 * 60
	return time.Duration(readSetting("nf_conntrack_tcp_timeout_established", fiveDays)) * time.Second
}

func ignoreMissing(err error) error {
	if errors.Is(err, unix.ENOENT) {
		return nil
	}
	return err
}

func ignoreExisting(err error) error {
	if errors.Is(err, unix.EEXIST) {
		return nil
	}
	return err
}

// conn is a ctnetlink socket.
type conn struct {
	*netlink.Conn
	buffer []byte // for answers
}

func dial(groups uint32) (conn, error) {
	c, err := netlink.Dial(unix.NETLINK_NETFILTER, &netlink.Config{Groups: groups, MessageBufferSize: messageBuffer})
	if err != nil {
		return conn{}, fmt.Errorf("open the connection tracking table: %w", err)
	}
	return conn{c, make([]byte, 4<<10)}, nil
}

// dump calls visit for the entries of an address family, until visit returns false. The socket is useless after an
// early end.
func (c conn) dump(family uint8, visit func(entry) bool) error {
	request := netlink.Message{
		Header: netlink.Header{Type: msgGet, Flags: netlink.Request | netlink.Dump}, Data: []byte{family, 0, 0, 0},
	}
	if _, err := c.Send(request); err != nil {
		return err
	}
	for m, err := range c.ReceiveIter() {
		if err != nil {
			return err
		}
		if e, err := decodeEntry(m.Data); err == nil && !visit(e) {
			return c.SetReadDeadline(time.Unix(1, 0)) // the iterator would read the rest of the table
		}
	}
	return nil
}

// request sends a message about the entry with tuple t, which is the attribute of the given type. more encodes further
// attributes, and may be nil. request returns the payload of the kernel's answer, which is valid until the next
// request.
func (c conn) request(h netlink.Header, attribute uint16, t tuple, more func(*encoder)) ([]byte, error) {
	e := netlink.NewAttributeEncoder()
	e.ByteOrder = binary.BigEndian
	encodeTuple(e, attribute, t)
	if more != nil {
		more(e)
	}
	attributes, err := e.Encode()
	if err != nil {
		return nil, err
	}
	h.Flags |= netlink.Request
	family := byVersion[uint8](t.src.Addr(), unix.AF_INET, unix.AF_INET6)
	if _, err := c.Send(netlink.Message{Header: h, Data: append([]byte{family, 0, 0, 0}, attributes...)}); err != nil {
		return nil, err
	}
	return c.answer()
}

// answer reads the one message that the kernel has queued while it handled a request. It does not use
// [netlink.Conn.Receive]: the kernel flags the answer to msgGet as multi-part but sends no end marker, so Receive would
// wait for more.
func (c conn) answer() (payload []byte, err error) {
	raw, err := c.SyscallConn()
	if err != nil {
		return nil, err
	}
	var n int
	if failure := raw.Control(func(fd uintptr) { n, err = unix.Read(int(fd), c.buffer) }); failure != nil {
		err = failure
	}
	if err != nil {
		return nil, fmt.Errorf("read the kernel's answer: %w", err)
	}
	messages, err := syscall.ParseNetlinkMessage(c.buffer[:n])
	if err != nil || len(messages) == 0 || len(messages[0].Data) < headerSize {
		return nil, errors.New("the kernel's answer is malformed")
	}
	m := messages[0]
	if code := int32(binary.NativeEndian.Uint32(m.Data)); m.Header.Type == unix.NLMSG_ERROR && code != 0 {
		return nil, unix.Errno(-code)
	}
	return m.Data, nil
}

// get returns the entry with the given tuple. The error is unix.ENOENT if there is none.
func (c conn) get(t tuple) (entry, error) {
	answer, err := c.request(netlink.Header{Type: msgGet}, ctaTupleOrig, t, nil)
	if err != nil {
		return entry{}, err
	}
	return decodeEntry(answer)
}

func (c conn) write(flags netlink.HeaderFlags, m Mapping, more func(*encoder)) error {
	_, err := c.request(netlink.Header{Type: msgNew, Flags: netlink.Acknowledge | flags}, ctaTupleOrig, m.original(),
		more)
	return err
}

func (c conn) makeLiberal(m Mapping) error {
	return c.write(0, m, func(e *encoder) { encodeLiberal(e, 0, 0) })
}

// renew turns an existing entry into a copy with the given lifetime. It sends no status, because the kernel refuses a
// status that lacks certain bits of the entry, such as that of an FTP data connection.
func (c conn) renew(m Mapping, lifetime time.Duration) error {
	return c.write(0, m, func(e *encoder) { encodeCopy(e, m, lifetime) })
}

// create adds a copy. The error is unix.EEXIST if another entry has one of its tuples.
func (c conn) create(m Mapping, lifetime time.Duration) error {
	err := c.write(netlink.Create|netlink.Excl, m, func(e *encoder) {
		encodeCopy(e, m, lifetime)
		encodeNAT(e, m)
		e.Uint32(ctaStatus, statusConfirmed|statusSeenReply|statusAssured)
		e.Bytes(ctaLabels, Translated.Bits()) // the kernel ignores the label unless an nft rule uses labels
	})
	if errors.Is(err, unix.ENOMEM) {
		return ErrFull
	}
	return err
}

// replace is like create, but deletes the entries that are in the way. They are stale, because the holder has reused
// their ports.
func (c conn) replace(m Mapping) error {
	if err := c.create(m, CopyLifetime); !errors.Is(err, unix.EEXIST) {
		return err
	}
	if err := c.delete(ctaTupleOrig, m.original()); err != nil {
		return err
	}
	if err := c.delete(ctaTupleReply, m.reply()); err != nil {
		return err
	}
	return c.create(m, CopyLifetime)
}

// delete removes the entry with the given tuple, if there is one.
func (c conn) delete(attribute uint16, t tuple) error {
	_, err := c.request(netlink.Header{Type: msgDelete, Flags: netlink.Acknowledge}, attribute, t, nil)
	return ignoreMissing(err)
}
