package labtest

import (
	"encoding/binary"
	"errors"
	"net"
	"net/netip"
	"os"
	"slices"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// A Recording holds packets that have passed an interface of a node, as an eavesdropper would see them.
type Recording struct {
	file *os.File
	done chan struct{} // closed when the reader has ended

	mu      sync.Mutex // guards packets
	packets [][]byte
}

const (
	maxRecorded = 1 << 20 // packets; later ones are not kept
	maxFrame    = 65536
)

// Record records the IPv4 packets for which the keep function returns true, until the test ends. The function is called
// from a single goroutine. Each packet has a complete IPv4 header, and is valid only during the call.
func (n *Node) Record(network int, keep func(packet []byte) bool) *Recording {
	n.lab.tb.Helper()
	iface := internetName
	if network == LAN {
		iface = lanName
	}
	r := &Recording{file: n.packetSocket(iface), done: make(chan struct{})}
	go r.run(keep)
	n.lab.tb.Cleanup(func() {
		r.file.Close()
		<-r.done
	})
	return r
}

func (r *Recording) run(keep func([]byte) bool) {
	defer close(r.done)
	frame := make([]byte, maxFrame)
	for {
		n, err := r.file.Read(frame)
		if errors.Is(err, os.ErrClosed) {
			return
		}
		if err != nil || !hasIPv4Header(frame[:n]) || !keep(frame[:n]) {
			continue // a read error means that the link is down, which is temporary
		}
		r.mu.Lock()
		if len(r.packets) < maxRecorded {
			r.packets = append(r.packets, slices.Clone(frame[:n]))
		}
		r.mu.Unlock()
	}
}

// hasIPv4Header reports whether a packet begins with a complete IPv4 header.
func hasIPv4Header(packet []byte) bool {
	return len(packet) >= 20 && packet[0]>>4 == 4 && len(packet) >= int(packet[0]&15)*4
}

// Packets returns the packets recorded so far. The caller must not modify them.
func (r *Recording) Packets() [][]byte {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.packets)
}

// RecordMessages records the WireGuard messages of one type that arrive from the internet at the given port of the
// node.
func (n *Node) RecordMessages(port uint16, kind int) *Recording {
	n.lab.tb.Helper()
	return n.Record(Internet, func(packet []byte) bool {
		flow, k, ok := classify(packet, n.Addr, port)
		return ok && k == kind && !flow.Out
	})
}

// Payload returns the UDP payload of an IPv4 packet, or nil if the packet is not UDP.
func Payload(packet []byte) []byte {
	header := int(packet[0]&15) * 4
	if packet[9] != unix.IPPROTO_UDP || len(packet) < header+8 {
		return nil
	}
	return packet[header+8:]
}

// RecordEchoes keeps the ICMP echo requests to the host.
func (h *Host) RecordEchoes() *Recording {
	h.lab.tb.Helper()
	return h.Record(LAN, func(packet []byte) bool {
		_, _, ok := Echo(packet)
		return ok && netip.AddrFrom4([4]byte(packet[16:])) == h.LAN
	})
}

// Echo parses an echo request of a [Pinger]. It returns the packet's source address and the first 8 bytes of its
// payload. NAT does not change these bytes, so they identify the request.
func Echo(packet []byte) (from netip.Addr, question [8]byte, ok bool) {
	const request = 8
	if len(packet) < echoSize || packet[0] != 0x45 || packet[9] != unix.IPPROTO_ICMP || packet[20] != request {
		return from, question, false
	}
	return netip.AddrFrom4([4]byte(packet[12:])), [8]byte(packet[echoPayload:]), true
}

// An Attacker is a node with a UDP socket from which a test can send arbitrary datagrams.
type Attacker struct {
	*Node
	conn *net.UDPConn
	done chan struct{} // closed when the reader has ended

	mu       sync.Mutex // guards received
	received Counts     // by message type
}

// Attacker creates a node at the n-th address of the internet, and opens a UDP socket on that node.
func (l *Lab) Attacker(name string, n int) *Attacker {
	l.tb.Helper()
	a := &Attacker{Node: l.Node(name, Internet, n), done: make(chan struct{})}
	err := a.inside(func() (err error) {
		a.conn, err = net.ListenUDP("udp4", nil)
		return err
	})
	if err != nil {
		l.tb.Fatalf("%s: %v", name, err)
	}
	go a.run()
	l.tb.Cleanup(func() {
		a.conn.Close()
		<-a.done
	})
	return a
}

func (a *Attacker) run() {
	defer close(a.done)
	message := make([]byte, maxFrame)
	for {
		n, err := a.conn.Read(message)
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil || n < 4 {
			continue // an ICMP error
		}
		if kind := binary.LittleEndian.Uint32(message); kind <= Data {
			a.mu.Lock()
			a.received[kind]++
			a.mu.Unlock()
		}
	}
}

// Send sends messages to one address. It limits the rate to about 20,000 per second, so that no queue overflows.
func (a *Attacker) Send(to netip.AddrPort, messages [][]byte) {
	for i, m := range messages {
		_, _ = a.conn.WriteToUDPAddrPort(m, to) // an error is the ICMP answer to an earlier message
		if i%20 == 19 {
			a.lab.Observe(time.Millisecond)
		}
	}
}

// Received counts what was sent to the attacker, by message type.
func (a *Attacker) Received() Counts {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.received
}
