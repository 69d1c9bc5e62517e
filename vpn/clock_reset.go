package vpn

import "slices"

// A device whose clock went back is refused until an administrator resets its clock: see Device.ClockReset. From then
// on, initiations that somebody recorded earlier look new, and one of them would lock the device out again. So the
// timestamp of such a device counts only when the handshake is confirmed, which takes the initiator's ephemeral key.

// maxUnconfirmed is how many recorded initiations a session remembers. Each answer to one displaces a handshake that
// the device may be making at that moment, so they are not answered twice.
const maxUnconfirmed = 1024

// mergeReceived takes a timestamp that was received after the given reset. Called with mu held.
func (p *peer) mergeReceived(reset uint64, ts Timestamp) {
	switch {
	case reset > p.clockReset:
		p.clockReset, p.received, p.unconfirmed = reset, ts, nil
	case reset == p.clockReset:
		p.received = later(p.received, ts)
	}
}

// noteAnswered makes sure that an initiation is not answered again. Called with mu held.
func (p *peer) noteAnswered(ts Timestamp) {
	if p.clockReset == 0 {
		p.received = ts
		return
	}
	p.unconfirmed = append(p.unconfirmed[max(0, len(p.unconfirmed)+1-maxUnconfirmed):], ts)
}

// lastAnswered returns the timestamp of the initiation that was accepted last. Called with mu held.
func (p *peer) lastAnswered() Timestamp {
	if n := len(p.unconfirmed); n > 0 {
		return p.unconfirmed[n-1]
	}
	return p.received
}

// confirmTimestamp stores the timestamp of a confirmed handshake, unless a reset came in between. Called with mu held.
func (p *peer) confirmTimestamp(ts Timestamp) {
	if i := slices.Index(p.unconfirmed, ts); i >= 0 {
		p.received, p.unconfirmed = later(p.received, ts), slices.Delete(p.unconfirmed, i, i+1)
	}
}
