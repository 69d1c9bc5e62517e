package vpn

import (
	"time"

	"gatemesh/vpn/udp"
)

// outbox collects single messages to different devices, to send them with one system call. Segmentation offload cannot
// do that: it needs one destination. The zero value collects nothing.
type outbox struct {
	bind      udp.BatchBind
	datagrams []udp.Datagram
	entries   []outboxEntry // one for each datagram
	one       [1][]byte     // holds a message that is sent alone
}

// outboxEntry is what is needed to account for a message, or to send it alone.
type outboxEntry struct {
	peer    *peer
	keypair *keypair
	to      *endpoint
}

// outdated reports whether the device was removed, paused or rerouted after the message was collected.
func (e outboxEntry) outdated() bool {
	return e.peer.dead.Load() || e.peer.paused.Load() || e.peer.endpoint.Load() != e.to
}

// sendOrCollect sends t.out, a run of sealed messages to a device, or adds it to the outbox.
func (t *transmitter) sendOrCollect(p *peer, kp *keypair, bytes int, now time.Duration) {
	o := &t.outbox
	to := p.endpoint.Load()
	if o.bind == nil || len(t.out) > 1 || to == nil || to.via != nil || to.bare.Load() != nil || p.dead.Load() {
		t.flushOutbox(now) // a device's messages stay in order
		t.engine.sendData(t.stripe, p, kp, t.out, bytes, true, now)
		return
	}
	o.datagrams = append(o.datagrams, udp.Datagram{Message: t.out[0], To: to.Endpoint})
	o.entries = append(o.entries, outboxEntry{p, kp, to})
	if len(o.entries) == udp.MaxDatagrams {
		t.flushOutbox(now)
	}
}

// flushOutbox sends the collected messages. The first message that the bind does not send takes the ordinary path,
// which waits for room in the socket, handles errors and streams, and counts what the send deadline has stopped. Any
// length of time may pass in such a wait, so the send deadline and the devices are checked before each system call.
func (t *transmitter) flushOutbox(now time.Duration) {
	e := t.engine
	o := &t.outbox
	for i := 0; i < len(o.entries); i++ {
		sent, end := i, i
		for end < len(o.entries) && !o.entries[end].outdated() {
			end++
		}
		if end-i > 1 && !e.fenced() {
			sent += o.bind.SendBatch(o.datagrams[i:end])
		}
		for ; i < sent; i++ {
			e.noteSent(t.stripe, o.entries[i].peer, o.entries[i].keypair, 1, len(o.datagrams[i].Message), true, now)
		}
		if i == len(o.entries) {
			break
		}
		entry := o.entries[i]
		// a transfer must lose no packet, and a sealed packet cannot be forwarded
		if entry.peer.paused.Load() && !entry.peer.transferred.Load() {
			e.count.paused.Add(1)
			continue
		}
		o.one[0] = o.datagrams[i].Message
		e.sendData(t.stripe, entry.peer, entry.keypair, o.one[:], len(o.one[0]), true, now)
	}
	clear(o.entries) // do not retain removed devices
	o.datagrams = o.datagrams[:0]
	o.entries = o.entries[:0]
}

// scratch is memory for the packets that a goroutine builds during a batch. It grows to what a batch needs, and then
// allocates no more. The zero value is empty.
type scratch struct{ used []byte }

// spare returns an empty slice with a capacity of at least n bytes. Call keep to go on using what was appended.
func (s *scratch) spare(n int) []byte {
	if cap(s.used)-len(s.used) < n {
		s.used = make([]byte, 0, 2*max(cap(s.used), n)) // the slices in use keep the former array
	}
	return s.used[len(s.used):]
}

// keep reserves the first n bytes of the last result of spare, as far as its capacity goes.
func (s *scratch) keep(n int) { s.used = s.used[:min(len(s.used)+n, cap(s.used))] }

// take returns n bytes with arbitrary content, which are valid until reset.
func (s *scratch) take(n int) []byte {
	b := s.spare(n)[:n:n]
	s.keep(n)
	return b
}

// reset frees all bytes for the next batch.
func (s *scratch) reset() { s.used = s.used[:0] }
