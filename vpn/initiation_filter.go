package vpn

import (
	"slices"
	"time"
)

// A device whose clock went back is refused until an administrator resets its clock: see Device.ClockReset. After a reset,
// previously recorded initiations look new, and replaying one would lock the device out again. So such a device's timestamp is
// recorded only once the handshake is confirmed, which requires the initiator's ephemeral key.

// maxUnconfirmed is how many unconfirmed timestamps a session remembers, so that no replayed initiation is answered twice. Each
// answer displaces any handshake that the device has in progress.
const maxUnconfirmed = 1024

// initiationFilter detects replayed initiations of one device. The lock of the embedding struct guards it.
type initiationFilter struct {
	received       Timestamp     // the latest known timestamp
	lastCounted    bool          // the last accepted timestamp is in received, not in unconfirmed
	clockReset     uint64        // the Device.ClockReset that received belongs to
	unconfirmed    []Timestamp   // timestamps of answered but unconfirmed initiations, oldest first
	lastInitiation time.Duration // when the last initiation was accepted, on the engine's clock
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

// mergeReceived merges a timestamp that was received after the given clock reset.
func (f *initiationFilter) mergeReceived(reset uint64, ts Timestamp) {
	switch {
	case reset > f.clockReset:
		f.clockReset, f.received, f.unconfirmed = reset, ts, nil
	case reset == f.clockReset:
		f.received = later(f.received, ts)
	}
}

// noteAnswered records a timestamp, so that its initiation is not answered again.
func (f *initiationFilter) noteAnswered(ts Timestamp) {
	if f.clockReset == 0 {
		f.received, f.lastCounted = ts, true
		return
	}
	f.noteUnconfirmed(ts)
}

// noteUnconfirmed is like noteAnswered, but advances received only once the handshake is confirmed.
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
