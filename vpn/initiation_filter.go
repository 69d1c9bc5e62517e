package vpn

import (
	"slices"
	"time"
)

// A device whose clock went back is refused until an administrator resets its clock: see Device.ClockReset. From then
// on, initiations that somebody recorded earlier look new, and one of them would lock the device out again. So the
// timestamp of such a device counts only when the handshake is confirmed, which takes the initiator's ephemeral key.

// maxUnconfirmed is how many recorded initiations a session remembers. Each answer to one displaces a handshake that
// the device may be making at that moment, so they are not answered twice.
const maxUnconfirmed = 1024

// initiationFilter tells a device's new initiations from replays. The lock of what embeds it guards it.
type initiationFilter struct {
	received       Timestamp     // the latest known
	lastCounted    bool          // the last one accepted went into received, not into unconfirmed
	clockReset     uint64        // that received belongs to
	unconfirmed    []Timestamp   // answered since then, oldest first
	lastInitiation time.Duration // when the last one was accepted, on the engine's clock
}

// checkTimestamp refuses replays, and initiations that follow the last accepted one too soon (whitepaper §5.1).
func (f *initiationFilter) checkTimestamp(ts Timestamp, d Device, now time.Duration) error {
	f.mergeReceived(d.ClockReset, d.Received)
	switch {
	case !after(ts, f.received), slices.Contains(f.unconfirmed, ts):
		return errStale
	case now-f.lastInitiation <= initiationInterval:
		return errTooFrequent
	}
	return nil
}

// mergeReceived takes a timestamp that was received after the given reset.
func (f *initiationFilter) mergeReceived(reset uint64, ts Timestamp) {
	switch {
	case reset > f.clockReset:
		f.clockReset, f.received, f.unconfirmed = reset, ts, nil
	case reset == f.clockReset:
		f.received = later(f.received, ts)
	}
}

// noteAnswered makes sure that an initiation is not answered again.
func (f *initiationFilter) noteAnswered(ts Timestamp) {
	if f.clockReset == 0 {
		f.received, f.lastCounted = ts, true
		return
	}
	f.noteUnconfirmed(ts)
}

// noteUnconfirmed is noteAnswered for a timestamp that counts only when its handshake is confirmed.
func (f *initiationFilter) noteUnconfirmed(ts Timestamp) {
	f.lastCounted = false
	f.unconfirmed = append(f.unconfirmed[max(0, len(f.unconfirmed)+1-maxUnconfirmed):], ts)
}

// lastAnswered returns the timestamp of the initiation that was accepted last.
func (f *initiationFilter) lastAnswered() Timestamp {
	if n := len(f.unconfirmed); n > 0 && !f.lastCounted {
		return f.unconfirmed[n-1]
	}
	return f.received
}

// confirmTimestamp stores the timestamp of a confirmed handshake, unless a reset came in between.
func (f *initiationFilter) confirmTimestamp(ts Timestamp) {
	if i := slices.Index(f.unconfirmed, ts); i >= 0 {
		f.received, f.unconfirmed = later(f.received, ts), slices.Delete(f.unconfirmed, i, i+1)
	}
}
