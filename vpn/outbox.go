package vpn

import (
	"time"

	"gatemesh/vpn/udp"
)

// outbox collects single messages to different devices, to send them with one system call. Segmentation offload cannot do that: it
// needs one destination. The zero value collects nothing.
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

// sendSealed sends t.out, a run of sealed messages to a device, or adds it to the outbox.
func (t *transmitter) sendSealed(p *peer, kp *keypair, bytes int, now time.Duration) {
	o, to := &t.outbox, p.endpoint.Load()
	if o.bind == nil || len(t.out) > 1 || to == nil || to.via != nil || p.dead.Load() {
		t.flushOutbox(now) // a device's messages stay in order
		t.g.sendData(p, kp, t.out, bytes, true, now)
		return
	}
	o.datagrams, o.entries = append(o.datagrams, udp.Datagram{Message: t.out[0], To: to.form()}), append(o.entries, outboxEntry{p, kp, to})
	if len(o.entries) == udp.MaxDatagrams {
		t.flushOutbox(now)
	}
}

// flushOutbox sends the collected messages. The first message that the bind does not send takes the ordinary path, which waits for
// room in the socket, handles errors and streams, and counts what the send deadline has stopped.
func (t *transmitter) flushOutbox(now time.Duration) {
	g, o := t.g, &t.outbox
	for i := 0; i < len(o.entries); i++ {
		sent := i
		if len(o.entries)-i > 1 && !g.fenced() {
			sent += o.bind.SendBatch(o.datagrams[i:])
		}
		for ; i < sent; i++ {
			g.noteSent(o.entries[i].peer, o.entries[i].keypair, 1, len(o.datagrams[i].Message), true, now)
		}
		if i < len(o.entries) {
			e, m := o.entries[i], o.datagrams[i].Message
			if o.one[0] = m; g.send(o.one[:], e.to) {
				g.noteSent(e.peer, e.keypair, 1, len(m), true, now)
			}
		}
	}
	clear(o.entries) // do not retain removed devices
	o.datagrams, o.entries = o.datagrams[:0], o.entries[:0]
}
