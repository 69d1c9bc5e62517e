package vpn

import (
	"time"

	"gatemesh/vpn/udp"
)

// receiveShared is like receiveBatch, with helpers. It writes each buffer's packets while the helpers decrypt the following
// buffers.
func (r *receiver) receiveShared(t *team, batch []udp.Segments, now time.Duration) {
	var keypairs [maxParts]*keypair // for each buffer that became a part
	for i := range min(len(batch), maxParts) {
		keypairs[i] = r.offer(t, &batch[i], now)
	}
	awaited := 0
	for i := range batch {
		s := &batch[i]
		if i >= maxParts || keypairs[i] == nil {
			r.segments(s, now)
			continue
		}
		kp, p := keypairs[i], t.await(awaited)
		awaited++
		for j, m := range p.messages {
			result := forged
			if p.authentic[j] {
				result = kp.opener.accept(m)
			}
			r.opened(kp, m, result, s.From, now)
		}
		r.flush(now)
	}
	r.flush(now)
	t.finish(now, r.g.now())
}

// offer turns a buffer into a part if it holds only transport messages under one keypair, and returns that keypair. It returns
// nil for other buffers, and if a message may be needed again after a failed decryption.
func (r *receiver) offer(t *team, s *udp.Segments, now time.Duration) *keypair {
	g, b := r.g, s.Buffer[:s.N]
	if len(b) < keepaliveSize || g.channels.proxying.Load() && g.channels.uplinksOf(addrPort(s.From)) != (uplinks{}) {
		return nil
	}
	index := le.Uint32(b[4:])
	kp, p := g.indices.get(index), t.next(false)
	if p == nil || kp == nil || kp.nextSameIndex() != nil || kp.expired(now) {
		return nil
	}
	for len(b) > 0 {
		m := b[:min(s.Size, len(b))]
		if messageType(m) != typeTransport || le.Uint32(m[4:]) != index {
			return nil
		}
		p.messages, b = append(p.messages, m), b[len(m):]
	}
	var ok bool
	if *p.key, ok = kp.opener.key(); !ok {
		return nil
	}
	t.add(p)
	return kp
}

// sendShared is like sendRun, with helpers. It sends each part while the helpers encrypt the following parts. It returns the
// number of packets handled, which is short if kp runs out of counters.
func (t *transmitter) sendShared(to *peer, kp *keypair, buffers [][]byte, sizes []int, now time.Duration) (done int) {
	g, began := t.g, t.g.now()
	for done < len(buffers) {
		p := t.team.next(true)
		if p == nil {
			break
		}
		n := p.fill(buffers[done:], sizes[done:], g.mtuOf(to))
		if len(p.messages) == 0 || !kp.sealer.reserve(p.messages, p.key) {
			break
		}
		t.team.add(p)
		done += n
	}
	for i := range t.team.n {
		p := t.team.await(i)
		bytes := 0
		for _, m := range p.messages {
			bytes += len(m)
		}
		g.sendData(to, kp, p.messages, bytes, true, now)
	}
	t.team.finish(began, g.now())
	return done
}

// fill pads as many packets as fit into the part, at least one, and returns how many. It skips those of size 0.
func (p *part) fill(buffers [][]byte, sizes []int, mtu int) int {
	bytes := 0
	for i, b := range buffers {
		if sizes[i] == 0 {
			continue
		}
		m := b[:headerSize+pad(b, sizes[i], mtu)+tagSize]
		if bytes += len(m); bytes > partSize && len(p.messages) > 0 {
			return i
		}
		p.messages = append(p.messages, m)
	}
	return len(buffers)
}

// worthSharing reports whether packets of these sizes total at least minShared bytes.
func worthSharing(sizes []int) bool {
	bytes := 0
	for _, n := range sizes {
		bytes += n
	}
	return bytes >= minShared
}
