package session

import (
	"cmp"
	"iter"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/loop"
)

// A lost gateway may have claimed devices of this one and died before anybody heard of it. A stock client would send
// there for ever. So while a gateway is lost, and shortly after, an owner recalls its silent devices by a handshake.
// It does so sparingly while a gateway seems to have exited, for a firewall that rejects looks the same.
const (
	recallAfter    = 600 * time.Millisecond // of silence
	quickRecalls   = 3                      // the other gateway may call once more, and a device keeps its keys until the second handshake
	idleAfter      = 2 * time.Second        // a device that was silent for so long gets one quick recall only
	recallInterval = 200 * time.Millisecond
	recallBatch    = 200              // handshakes in one interval
	recallLinger   = 3 * time.Second  // after the last lost gateway has synced, exited or been evicted
	recallReset    = 30 * time.Second // of steady traffic, after which a device's patience starts over
	recallEnd      = time.Hour        // after the last failure: by then a deaf gateway has stopped trying
	stayTime       = 15 * time.Second // into a split, by which the larger side has taken the devices that it reaches
	claimTimeout   = 2 * time.Second  // for the answer to the first handshake under a claim
	confirmTimeout = time.Second      // for the first message after a response under a claim
)

// patience returns the silence after which a device is recalled that was recalled so often before. It grows because most
// silent devices are only idle. The side that yields waits long, or devices that reach both sides would never rest; but it
// does call, because the other side may have died meanwhile.
func patience(calls int, yields, urgent bool) time.Duration {
	switch {
	case yields:
		return time.Minute << (2 * min(calls, 2))
	case !urgent && calls > 0:
		return time.Minute
	case calls < quickRecalls:
		return recallAfter
	}
	return [...]time.Duration{idleAfter, 10 * time.Second, time.Minute}[min(calls-quickRecalls, 2)]
}

// recalls decides which devices are recalled when. It has no clock and does no I/O.
type recalls struct {
	changed time.Time // of the partition that devices is about
	last    time.Time // round
	backlog bool      // it left devices that were never called
	devices map[cluster.Key]recalled
}

type recalled struct {
	calls  int
	at     time.Time // of the last call
	silent time.Time // when it was last found silent
	stayed bool      // it was heard after stayTime without a call, so it is not yielded
}

// wanted reports whether devices may be with a gateway that the session table does not show.
func (r *recalls) wanted(p partition, now time.Time) bool {
	return p.anyLost || r.recent(p, now)
}

// recent reports whether idle devices are recalled too. Later only a busy device that falls silent is: a lost gateway
// that hears devices repeats its trial without end, and takes all devices if that device stays.
func (r *recalls) recent(p partition, now time.Time) bool {
	return r.urgent(p, now) || now.Sub(p.failed) < recallEnd
}

// urgent reports whether a lost gateway is the reason.
func (r *recalls) urgent(p partition, now time.Time) bool {
	age := now.Sub(p.changed)
	return age < recallLinger || age < recallEnd && (p.anyLost || r.backlog)
}

// due returns the devices to recall now, given for how long each has been silent. Those that fell silent last come first.
func (r *recalls) due(p partition, silences iter.Seq2[cluster.Key, time.Duration], now time.Time) (due []cluster.Key) {
	if !r.wanted(p, now) {
		r.devices = nil
		return nil
	}
	if now.Sub(r.last) < recallInterval || p.reach != connected && !(p.reach == rejoining && p.hearsPeer) {
		return nil
	}
	if r.last = now; r.devices == nil || !r.changed.Equal(p.changed) {
		r.devices, r.changed = map[cluster.Key]recalled{}, p.changed
	}
	overdue, urgent, recent := map[cluster.Key]time.Duration{}, r.urgent(p, now), r.recent(p, now)
	for k, silence := range silences {
		if silence < recallAfter {
			continue
		}
		d := r.devices[k]
		d.stayed = d.stayed || d.at.IsZero() && now.Add(-silence).Sub(p.changed) > stayTime
		yields := p.yields && !d.stayed && !(p.passed && d.at.IsZero())
		if now.Sub(d.silent) > recallReset && !yields {
			d.calls = 0
		}
		if silence > idleAfter && !yields {
			d.calls = max(d.calls, quickRecalls-1)
		}
		d.silent = now
		r.devices[k] = d
		if !recent && (yields || silence > idleAfter || d.calls >= quickRecalls) {
			continue
		}
		if min(silence, now.Sub(d.at)) >= patience(d.calls, yields, urgent || !recent) {
			overdue[k], due = silence+time.Duration(d.calls)*time.Hour, append(due, k)
		}
	}
	slices.SortFunc(due, func(a, b cluster.Key) int { return cmp.Compare(overdue[a], overdue[b]) })
	n := min(len(due), recallBatch)
	r.backlog = urgent && slices.ContainsFunc(due[n:], func(k cluster.Key) bool { return r.devices[k].at.IsZero() })
	due = due[:n]
	for _, k := range due {
		r.devices[k] = recalled{r.devices[k].calls + 1, now, now, r.devices[k].stayed}
	}
	return due
}

// startClaimTimer gives a device that was taken over claimTimeout to answer the handshake that is about to begin. m.mu is
// held.
func (m *Manager) startClaimTimer(k cluster.Key) {
	if deadline, ok := m.claims[k]; ok && deadline.IsZero() {
		m.claims[k] = time.Now().Add(claimTimeout)
		loop.Wake(m.failover.wakeup)
	}
}

// prolongClaim keeps a claim while a device that has sent an initiation confirms the response. If its previous owner took the
// device back meanwhile, this gateway would drop the new keys that the device is about to use. m.mu is held.
func (m *Manager) prolongClaim(k cluster.Key) {
	if deadline, least := m.claims[k], time.Now().Add(confirmTimeout); !deadline.IsZero() && deadline.Before(least) {
		m.claims[k] = least
	}
}

// expireClaims gives back the devices that have not answered, so that their previous owner or the next successor tries.
// The handshakes go on until one of those succeeds. It reports whether more claims are going to expire.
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

// giveBack ends the claim on a device that was taken over and has not answered. m.mu is held.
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
