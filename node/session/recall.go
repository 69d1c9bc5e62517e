package session

import (
	"cmp"
	"iter"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/loop"
)

// An unreachable gateway may have claimed this gateway's devices and died before the claims replicated. A stock client would
// keep sending to it forever. So while a gateway is unreachable, and shortly after, an owner gets its silent devices back by a
// re-handshake. It does so less often if the gateway seems to have exited, because a rejecting firewall looks the same.
const (
	rehandshakeSilence  = 600 * time.Millisecond // of silence
	quickRehandshakes   = 3                      // the other gateway may initiate again, and old keys last until the second handshake
	idleAfter           = 2 * time.Second        // a device silent for this long gets only one quick re-handshake
	rehandshakeInterval = 200 * time.Millisecond
	rehandshakeBatch    = 200              // handshakes in one interval
	rehandshakeLinger   = 3 * time.Second  // after the last unreachable gateway has synced, exited or been evicted
	rehandshakeReset    = 30 * time.Second // of steady traffic, after which a device's backoff is reset
	rehandshakeEnd      = time.Hour        // after the last failure; by then a gateway that cannot receive has given up
	stayTime            = 15 * time.Second // after this much of a partition, the majority side has taken all devices it reaches
	claimTimeout        = 2 * time.Second  // for the response to the first handshake after a claim
	confirmTimeout      = time.Second      // for the first transport message after our response, during a claim
)

// rehandshakeBackoff returns how long a device must be silent before its next re-handshake, given the number of earlier ones.
// The time grows because most silent devices are merely idle. The minority side waits much longer, or devices that reach both
// sides would flap; it still tries eventually, because the other side may have died.
func rehandshakeBackoff(attempts int, inMinority, urgent bool) time.Duration {
	switch {
	case inMinority:
		return time.Minute << (2 * min(attempts, 2))
	case !urgent && attempts > 0:
		return time.Minute
	case attempts < quickRehandshakes:
		return rehandshakeSilence
	}
	return [...]time.Duration{idleAfter, 10 * time.Second, time.Minute}[min(attempts-quickRehandshakes, 2)]
}

// rehandshakes schedules the re-handshakes with silent devices. It reads no clock and does no I/O.
type rehandshakes struct {
	changed time.Time // the partition.changed that devices refers to
	last    time.Time // time of the last round
	backlog bool      // the last round skipped devices that have had no re-handshake yet
	devices map[cluster.Key]rehandshakeState
}

type rehandshakeState struct {
	attempts int
	at       time.Time // of the last re-handshake
	silent   time.Time // when it was last found silent
	stayed   bool      // heard unprompted after stayTime, so it is not left to the majority side
}

// wanted reports whether re-handshakes are needed, because devices may be with a gateway that the session table does not show.
func (r *rehandshakes) wanted(p partition, now time.Time) bool {
	return p.anyUnreachable || r.recent(p, now)
}

// recent reports whether the failure is recent enough for idle devices to get re-handshakes too. Later, only a busy device that
// goes silent gets one. That must never stop: an unreachable gateway that hears devices repeats its peerTest forever, and takes
// all devices if the tested one stays.
func (r *rehandshakes) recent(p partition, now time.Time) bool {
	return r.urgent(p, now) || now.Sub(p.failed) < rehandshakeEnd
}

// urgent reports whether the re-handshakes are due to an unreachable gateway, rather than one that has exited.
func (r *rehandshakes) urgent(p partition, now time.Time) bool {
	age := now.Sub(p.changed)
	return age < rehandshakeLinger || age < rehandshakeEnd && (p.anyUnreachable || r.backlog)
}

// due returns the devices that need a re-handshake now, given how long each has been silent. The most recently active come
// first.
func (r *rehandshakes) due(p partition, silences iter.Seq2[cluster.Key, time.Duration], now time.Time) (due []cluster.Key) {
	if !r.wanted(p, now) {
		r.devices = nil
		return nil
	}
	if now.Sub(r.last) < rehandshakeInterval || p.state != connected && !(p.state == rejoining && p.hearsPeer) {
		return nil
	}
	if r.last = now; r.devices == nil || !r.changed.Equal(p.changed) {
		r.devices, r.changed = map[cluster.Key]rehandshakeState{}, p.changed
	}
	overdue, urgent, recent := map[cluster.Key]time.Duration{}, r.urgent(p, now), r.recent(p, now)
	for k, silence := range silences {
		if silence < rehandshakeSilence {
			continue
		}
		d := r.devices[k]
		d.stayed = d.stayed || d.at.IsZero() && now.Add(-silence).Sub(p.changed) > stayTime
		inMinority := p.inMinority && !d.stayed && !(p.passed && d.at.IsZero())
		if now.Sub(d.silent) > rehandshakeReset && !inMinority {
			d.attempts = 0
		}
		if silence > idleAfter && !inMinority {
			d.attempts = max(d.attempts, quickRehandshakes-1)
		}
		d.silent = now
		r.devices[k] = d
		if !recent && (inMinority || silence > idleAfter || d.attempts >= quickRehandshakes) {
			continue
		}
		if min(silence, now.Sub(d.at)) >= rehandshakeBackoff(d.attempts, inMinority, urgent || !recent) {
			overdue[k], due = silence+time.Duration(d.attempts)*time.Hour, append(due, k)
		}
	}
	slices.SortFunc(due, func(a, b cluster.Key) int { return cmp.Compare(overdue[a], overdue[b]) })
	n := min(len(due), rehandshakeBatch)
	r.backlog = urgent && slices.ContainsFunc(due[n:], func(k cluster.Key) bool { return r.devices[k].at.IsZero() })
	due = due[:n]
	for _, k := range due {
		r.devices[k] = rehandshakeState{r.devices[k].attempts + 1, now, now, r.devices[k].stayed}
	}
	return due
}

// startClaimTimer gives a claimed device claimTimeout to respond to the handshake that is about to start. m.mu is held.
func (m *Manager) startClaimTimer(k cluster.Key) {
	if deadline, ok := m.claims[k]; ok && deadline.IsZero() {
		m.claims[k] = time.Now().Add(claimTimeout)
		loop.Wake(m.failover.wakeup)
	}
}

// prolongClaim extends a claim until a device that has sent an initiation can confirm the response. Otherwise the previous owner
// could take the device back, and this gateway would drop the keys that the device is about to use. m.mu is held.
func (m *Manager) prolongClaim(k cluster.Key) {
	if deadline, least := m.claims[k], time.Now().Add(confirmTimeout); !deadline.IsZero() && deadline.Before(least) {
		m.claims[k] = least
	}
}

// expireClaims withdraws the claims on devices that have not responded in time, so that the previous owner or the next successor
// can try. This gateway's handshakes continue until one of them succeeds. It reports whether more claims have a running
// deadline.
func (m *Manager) expireClaims(now time.Time) (more bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for k, deadline := range m.claims {
		switch {
		case now.Before(deadline):
			more = true
		case deadline.IsZero():
		case m.awaitsBalancer(k):
			m.claims[k] = time.Time{} // the next handshake starts the timer again
		default:
			m.giveBack(k)
		}
	}
	return more
}

// giveBack withdraws the claim on a device that was taken over and has not responded. m.mu is held.
func (m *Manager) giveBack(k cluster.Key) {
	delete(m.claims, k)
	if m.ownershipOf(k) == active {
		m.table.Withdraw(k)
		m.moves.withdrawn(k)
		m.ownership[k] = initiating
	}
}

// abandonTakeovers ends all takeovers that no device has answered. Their handshakes would draw the devices away from
// other gateways as soon as the network is back.
func (m *Manager) abandonTakeovers() {
	m.mu.Lock()
	defer m.mu.Unlock()
	for k := range m.claims {
		m.giveBack(k)
	}
	for k, o := range m.ownership {
		if o == initiating {
			m.transition(k, none, drop)
		}
	}
}
