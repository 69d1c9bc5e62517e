package labtest

import (
	"encoding/binary"
	"net/netip"
	"slices"
	"sync"
	"time"
)

// A Pinger sends echo requests through the tunnel of a [Device], or UDP datagrams to an echo server (see
// [Node.PingUDP]).
type Pinger struct {
	lab      *Lab
	send     func(seq uint32)
	target   netip.Addr
	interval time.Duration
	stop     chan struct{}
	done     chan struct{} // closed when it has ended

	mu   sync.Mutex // guards the fields below
	sent []probe    // by sequence number
	dup  int
}

// probe is one echo request.
type probe struct {
	at  time.Time
	rtt time.Duration // 0: no answer yet
}

// Ping sends an echo request of 56 bytes to target now and every interval,
// until [Pinger.Stop] or the end of the test. A device has one pinger at a
// time. It may be called from any goroutine.
func (d *Device) Ping(target netip.Addr, interval time.Duration) *Pinger {
	p := d.lab.newPinger(target, interval, func(seq uint32) { d.Send(echoRequest(d.Inner(), target, seq)) })
	d.mu.Lock()
	d.pinger = p
	d.mu.Unlock()
	go p.run()
	return p
}

func (l *Lab) newPinger(target netip.Addr, interval time.Duration, send func(seq uint32)) *Pinger {
	return &Pinger{
		lab:      l,
		send:     send,
		target:   target,
		interval: interval,
		stop:     make(chan struct{}),
		done:     make(chan struct{}),
	}
}

func (p *Pinger) run() {
	defer close(p.done)
	tick := time.NewTicker(p.interval)
	defer tick.Stop()
	for {
		p.mu.Lock()
		seq := uint32(len(p.sent))
		p.sent = append(p.sent, probe{at: time.Now()})
		p.mu.Unlock()
		p.send(seq)
		select {
		case <-tick.C:
		case <-p.stop:
			return
		case <-p.lab.tb.Context().Done():
			return
		}
	}
}

// Stop stops the pinger, waits [pingGrace] for outstanding replies, and returns the results. To stop many pingers
// without adding up these waits, call Stop from a separate goroutine for each.
func (p *Pinger) Stop() PingLog {
	close(p.stop)
	<-p.done
	p.lab.Observe(pingGrace)
	return p.Log()
}

// Log returns what the pinger has seen so far.
func (p *Pinger) Log() (log PingLog) {
	p.mu.Lock()
	defer p.mu.Unlock()
	now := time.Now()
	for seq, s := range p.sent {
		switch {
		case s.rtt > 0:
			log.Replies = append(log.Replies, Reply{seq, s.at.Add(s.rtt), s.rtt})
		case now.Sub(s.at) >= pingGrace:
			log.Lost = append(log.Lost, s.at)
		}
	}
	slices.SortFunc(log.Replies, func(a, b Reply) int { return a.At.Compare(b.At) })
	log.Duplicates = p.dup
	return log
}

// Answered counts the answers to requests that were sent after t.
func (p *Pinger) Answered(t time.Time) (n int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for i := len(p.sent) - 1; i >= 0 && p.sent[i].at.After(t); i-- {
		if p.sent[i].rtt > 0 {
			n++
		}
	}
	return n
}

// Layout of a Pinger's echo packets: a 20-byte IPv4 header, an 8-byte ICMP header, and a payload. The payload begins
// with a 32-bit sequence number and the sender's address.
const (
	echoSize    = 84
	echoPayload = 28
)

// arrived records the packet if it is a reply to one of the pinger's requests.
func (p *Pinger) arrived(packet []byte, now time.Time) {
	const reply = 0
	isEchoReply := len(packet) >= echoSize && packet[0] == 0x45 && packet[9] == 1 && packet[20] == reply
	if !isEchoReply || netip.AddrFrom4([4]byte(packet[12:])) != p.target {
		return
	}
	p.note(int(binary.BigEndian.Uint32(packet[echoPayload:])), now)
}

// note records the answer to a request.
func (p *Pinger) note(seq int, now time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case seq >= len(p.sent):
	case p.sent[seq].rtt > 0:
		p.dup++
	default:
		p.sent[seq].rtt = max(1, now.Sub(p.sent[seq].at))
	}
}

// echoRequest returns an IPv4 packet with an ICMP echo request.
func echoRequest(src, dst netip.Addr, seq uint32) []byte {
	const request = 8
	b := make([]byte, echoSize)
	b[0] = 0x45 // IPv4 without options
	b[8] = 64   // time to live
	b[9] = 1    // ICMP
	binary.BigEndian.PutUint16(b[2:], echoSize)
	copy(b[12:], src.AsSlice())
	copy(b[16:], dst.AsSlice())
	binary.BigEndian.PutUint16(b[10:], checksum(b[:20]))
	b[20] = request
	binary.BigEndian.PutUint16(b[26:], uint16(seq))
	binary.BigEndian.PutUint32(b[echoPayload:], seq)
	copy(b[echoPayload+4:], src.AsSlice())
	binary.BigEndian.PutUint16(b[22:], checksum(b[20:]))
	return b
}

// checksum is the Internet checksum (RFC 1071) of an even number of bytes.
func checksum(b []byte) uint16 {
	var sum uint32
	for ; len(b) >= 2; b = b[2:] {
		sum += uint32(binary.BigEndian.Uint16(b))
	}
	for sum > 0xffff {
		sum = sum>>16 + sum&0xffff
	}
	return ^uint16(sum)
}
