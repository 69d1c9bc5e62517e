package placement

import (
	"gatemesh/cluster"
	"gatemesh/node/loop"
)

// Claim takes over devices for this gateway, which may then send to them. Like Confirm it writes owning rows, but with Claimed
// set and an Epoch above that of the given session, which may not have replicated yet. The previous owner's session ends only
// when the device confirms. All claims are replicated in one batch.
func (t *Table) Claim(sessions []Session, stamp uint64) {
	t.mu.Lock()
	for _, s := range sessions {
		s.Claimed, s.Released, s.Epoch = true, false, max(t.nextEpoch(s.Device, stamp), s.Epoch+1)
		t.put(s)
	}
	t.mu.Unlock()
	loop.Wake(t.changed)
}

// Withdraw revokes this gateway's claim on a device. Its row then ranks below all others, so ownership reverts to the previous
// owner.
func (t *Table) Withdraw(k cluster.Key) {
	t.mu.Lock()
	if r := t.writers[t.self].rows[k]; r != nil {
		s := r.Session
		s.Claimed, s.Released, s.Epoch = false, true, 0
		t.put(s)
	}
	t.mu.Unlock()
	loop.Wake(t.changed)
}

// nextEpoch returns an epoch that is at least stamp and greater than all known epochs of a device. t.mu is held.
func (t *Table) nextEpoch(k cluster.Key, stamp uint64) uint64 {
	if r := t.latest(k); r != nil {
		return max(stamp, r.Epoch+1)
	}
	return stamp
}

// Latest returns the row with the greatest (Epoch, Owner) of a device, even if it is released, and false if there is
// none.
func (t *Table) Latest(k cluster.Key) (Session, bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if r := t.latest(k); r != nil {
		return r.Session, true
	}
	return Session{}, false
}

// ByIndex returns the owning session of the device that uses a receiver index. Gateways draw indices at random; if
// two devices have the same one, at most one of them is found.
func (t *Table) ByIndex(index uint32) (Session, bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	k, ok := t.indices[index]
	if !ok {
		return Session{}, false
	}
	r := t.owner(k)
	if r == nil {
		return Session{}, false
	}
	return r.Session, true
}

// addIndices records the receiver indices of s. t.mu is held.
func (t *Table) addIndices(s Session) {
	for _, i := range [2]uint32{s.Index, s.Previous} {
		if i != 0 {
			t.indices[i] = s.Device
		}
	}
}

// removeIndices removes the receiver indices of s, except those that other rows of the device also have. t.mu is held.
func (t *Table) removeIndices(s Session) {
	for _, i := range [2]uint32{s.Index, s.Previous} {
		if k, ok := t.indices[i]; !ok || k != s.Device {
			continue
		}
		delete(t.indices, i)
	}
	for _, r := range t.devices[s.Device] {
		if r.Session != s {
			t.addIndices(r.Session)
		}
	}
}

// noteTimestamp marks the device for RisenTimestamps if s raises its greatest received TAI64N. t.mu is held.
func (t *Table) noteTimestamp(s Session) {
	var known cluster.Received
	for _, r := range t.devices[s.Device] {
		known = known.Max(r.received())
	}
	if s.received().After(known) {
		t.risen[s.Device] = struct{}{}
	}
}

// RisenTimestamps returns the greatest received TAI64N of each device for which it has increased since the last call. The caller
// stores them with Store.SaveTimestamps.
func (t *Table) RisenTimestamps() map[cluster.Key]cluster.Received {
	t.mu.Lock()
	defer t.mu.Unlock()
	out := make(map[cluster.Key]cluster.Received, len(t.risen))
	for k := range t.risen {
		var received cluster.Received
		for _, r := range t.devices[k] {
			received = received.Max(r.received())
		}
		out[k] = received
	}
	t.risen = map[cluster.Key]struct{}{} // clear would not free the memory after a reconnect burst
	return out
}

// KeepRisen makes the next RisenTimestamps return these devices again. Call it if storing their timestamps failed.
func (t *Table) KeepRisen(clocks map[cluster.Key]cluster.Received) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for k := range clocks {
		t.risen[k] = struct{}{}
	}
}

// ClaimWithdrawn reports whether another gateway claimed the session with its current keys and then withdrew. That gateway may
// have sent with those keys.
func (t *Table) ClaimWithdrawn(s Session) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, r := range t.devices[s.Device] {
		if r.Released && r.Epoch == 0 && r.Index == s.Index {
			return true
		}
	}
	return false
}
