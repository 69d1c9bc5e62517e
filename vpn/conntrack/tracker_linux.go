package conntrack

import (
	"errors"
	"fmt"
	"net/netip"
	"syscall"
	"time"

	"github.com/mdlayher/netlink"
	"golang.org/x/sys/unix"
)

// Tuple is one direction of a TCP connection or UDP flow, as its packets are before NAT.
type Tuple struct {
	Protocol uint8
	Src, Dst netip.AddrPort
}

func (t tuple) exported() Tuple { return Tuple{t.protocol, t.src, t.dst} }

// Flow is the entry of an established flow.
type Flow struct {
	Reply   Tuple         // the direction opposite to the argument of Find
	Timeout time.Duration // remaining lifetime

	original tuple
}

// Event says that an entry has ended, that its TCP connection is closing, or that a program has changed the entry.
type Event struct {
	Tuples [2]Tuple
	Own    bool // the change was that of Touch or Prolong
}

// Tracker reads and keeps up the entries of flows whose packets bypass the kernel. It needs CAP_NET_ADMIN, and belongs
// to one goroutine in the network namespace of OpenTracker.
type Tracker struct {
	requests, events conn

	lifetimes map[uint8]time.Duration // of an established flow, by protocol
	read      time.Time               // when the lifetimes were read
}

// OpenTracker opens the table of the calling thread's network namespace.
func OpenTracker() (*Tracker, error) {
	requests, err := dial(0)
	if err != nil {
		return nil, err
	}
	events, err := dial(1<<(unix.NFNLGRP_CONNTRACK_UPDATE-1) | 1<<(unix.NFNLGRP_CONNTRACK_DESTROY-1))
	if err != nil {
		return nil, errors.Join(err, requests.Close())
	}
	_ = events.SetReadBuffer(eventBuffer) // a smaller buffer only overflows sooner
	return &Tracker{requests: requests, events: events}, nil
}

// Close closes the sockets.
func (t *Tracker) Close() error { return errors.Join(t.requests.Close(), t.events.Close()) }

// Find returns the entry that has the tuple in either direction. It returns false unless the flow has been answered, is
// not closing, and needs nothing of the kernel but NAT.
func (t *Tracker) Find(k Tuple) (Flow, bool) {
	asked := tuple{k.Protocol, k.Src, k.Dst}
	e, err := t.requests.get(asked)
	if err != nil {
		return Flow{}, false
	}
	needsKernel := e.zoned || e.helped || e.status&(statusSeqAdjust|statusFlowtable) != 0
	established := e.status&statusSeenReply != 0 && (k.Protocol != TCP || e.tcpState == tcpEstablished)
	if needsKernel || !established {
		return Flow{}, false
	}
	f := Flow{Reply: e.reply.exported(), Timeout: e.timeout, original: e.original}
	if asked != e.original {
		f.Reply = e.original.exported()
	}
	return f, true
}

// Touch changes nothing, but causes an event if the kernel reports the entry's changes.
func (t *Tracker) Touch(f Flow) error { return t.update(f, nil) }

func (t *Tracker) update(f Flow, more func(*encoder)) error {
	header := netlink.Header{Type: msgNew, Flags: netlink.Acknowledge}
	if _, err := t.requests.request(header, ctaTupleOrig, f.original, more); err != nil {
		return fmt.Errorf("update a tracked connection: %w", err)
	}
	return nil
}

// Prolong gives an entry the lifetime of an established flow, plus extra. For TCP it ends the checks of sequence
// numbers, also those of resets, because the entry's numbers become stale.
func (t *Tracker) Prolong(f Flow, extra time.Duration) error {
	if time.Since(t.read) > time.Second {
		stream := time.Duration(readSetting("nf_conntrack_udp_timeout_stream", 120)) * time.Second
		t.lifetimes = map[uint8]time.Duration{TCP: establishedLifetime(), UDP: stream}
		t.read = time.Now()
	}
	return t.update(f, func(e *encoder) {
		e.Uint32(ctaTimeout, uint32(max(f.Timeout, t.lifetimes[f.original.protocol]+extra)/time.Second))
		if f.original.protocol == TCP {
			encodeLiberal(e, 0, tcpMaxAckSet)
		}
	})
}

// maxEvents limits the events of one call of Changes. It exceeds what the socket's buffer holds.
const maxEvents = 1 << 15

// Changes calls visit for the events since the last call, and does not block. It returns false if events may have been
// lost.
//
// The kernel reports nothing about an entry that was created while no program listened, or while
// net.netfilter.nf_conntrack_events was 0. The event of Touch shows that an entry is reported.
func (t *Tracker) Changes(visit func(Event)) (complete bool) {
	raw, err := t.events.SyscallConn()
	if err != nil {
		return false
	}
	_ = raw.Control(func(fd uintptr) {
		lost := false
		for range maxEvents {
			n, err := unix.Read(int(fd), t.events.buffer)
			if errors.Is(err, unix.EAGAIN) {
				complete = !lost
				return
			}
			lost = err != nil || !t.report(t.events.buffer[:n], visit) || lost
		}
	})
	return complete
}

// report calls visit for the events in a datagram. It returns false if the datagram is malformed.
func (t *Tracker) report(datagram []byte, visit func(Event)) bool {
	messages, err := syscall.ParseNetlinkMessage(datagram)
	for _, m := range messages {
		e, err := decodeEntry(m.Data)
		if err != nil {
			return false
		}
		ended := netlink.HeaderType(m.Header.Type) == msgDelete || e.tcpState > tcpEstablished
		if (ended || m.Header.Pid != 0) && e.original.src.IsValid() && e.reply.src.IsValid() && !e.zoned {
			visit(Event{
				Tuples: [2]Tuple{e.original.exported(), e.reply.exported()},
				Own:    !ended && m.Header.Pid == t.requests.PID(),
			})
		}
	}
	return err == nil
}
