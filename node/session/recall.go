package session

import (
	"cmp"
	"iter"
	"slices"
	"time"

	"gatemesh/cluster"
)

// A lost gateway may have claimed devices of this one and died before anybody heard of it. A stock client would send
// there for ever. So while a gateway is lost, and shortly after, an owner recalls its silent devices by a handshake.
const (
	recallAfter    = 600 * time.Millisecond // of silence
	quickRecalls   = 3                      // the other gateway may call once more, and a device keeps its keys until the second handshake
	idleAfter      = 2 * time.Second        // a device that was silent for so long gets one quick recall only
	recallInterval = 200 * time.Millisecond
	recallBatch    = 200              // handshakes in one interval
	recallLinger   = 3 * time.Second  // after the last lost gateway has synced, exited or been evicted
	recallReset    = 30 * time.Second // of steady traffic, after which a device's patience starts over
	claimTimeout   = 2 * time.Second  // for the answer to the first handshake under a claim
)

// patience returns the silence after which a device is recalled that was recalled so often before. It grows because most
// silent devices are only idle. The side that yields waits long, or devices that reach both sides would never rest; but it
// does call, because the other side may have died meanwhile.
func patience(calls int, yields bool) time.Duration {
	if yields {
		return time.Minute << (2 * min(calls, 2))
	}
	if calls < quickRecalls {
		return recallAfter
	}
	return [...]time.Duration{idleAfter, 10 * time.Second, time.Minute}[min(calls-quickRecalls, 2)]
}

// recalls decides which devices are recalled when. It has no clock and does no I/O.
type recalls struct {
	changed time.Time // of the partition that devices is about
	last    time.Time // round
	devices map[cluster.Key]recalled
}

type recalled struct {
	calls  int
	at     time.Time // of the last call
	silent time.Time // when it was last found silent
}

// wantsRecalls reports whether devices may be with a gateway that the session table does not show.
func (p *partition) wantsRecalls(now time.Time) bool {
	return p.anyLost || now.Sub(p.changed) < recallLinger
}

// due returns the devices to recall now, given for how long each has been silent. Those that fell silent last come first.
func (r *recalls) due(p partition, silences iter.Seq2[cluster.Key, time.Duration], now time.Time) (due []cluster.Key) {
	if !p.wantsRecalls(now) {
		r.devices = nil
		return nil
	}
	if now.Sub(r.last) < recallInterval || p.reach != connected && !(p.reach == rejoining && p.hearsPeer) {
		return nil
	}
	if r.last = now; r.devices == nil || !r.changed.Equal(p.changed) {
		r.devices, r.changed = map[cluster.Key]recalled{}, p.changed
	}
	overdue := map[cluster.Key]time.Duration{}
	for k, silence := range silences {
		if silence < recallAfter {
			continue
		}
		d := r.devices[k]
		if now.Sub(d.silent) > recallReset && !p.yields {
			d.calls = 0
		}
		if silence > idleAfter && !p.yields {
			d.calls = max(d.calls, quickRecalls-1)
		}
		d.silent = now
		r.devices[k] = d
		if min(silence, now.Sub(d.at)) >= patience(d.calls, p.yields) {
			overdue[k], due = silence+time.Duration(d.calls)*time.Hour, append(due, k)
		}
	}
	slices.SortFunc(due, func(a, b cluster.Key) int { return cmp.Compare(overdue[a], overdue[b]) })
	due = due[:min(len(due), recallBatch)]
	for _, k := range due {
		r.devices[k] = recalled{r.devices[k].calls + 1, now, now}
	}
	return due
}

// startClaimTimer gives a device that was taken over claimTimeout to answer the handshake that is about to begin. m.mu is
// held.
func (m *Manager) startClaimTimer(k cluster.Key) {
	if deadline, ok := m.claims[k]; ok && deadline.IsZero() {
		m.claims[k] = time.Now().Add(claimTimeout)
		wake(m.failover.wakeup)
	}
}

// expireClaims gives back the devices that have not answered, so that their previous owner or the next successor tries.
// The handshakes go on until one of those succeeds. It reports whether more claims are going to expire.
func (m *Manager) expireClaims(now time.Time) (more bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for k, deadline := range m.claims {
		if now.Before(deadline) {
			more = true
		} else if !deadline.IsZero() {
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
