package vpn

import (
	"bytes"
	"encoding/binary"
	"time"

	"gatemesh/vpn/noise"
)

// Message types and sizes (whitepaper §5.4). All integers are little endian. Package noise shows the layout of the
// handshake messages. The numbers are offsets.
//
//	transport  0 type │ 4 receiver │ 8 counter │ 16 packet+padding+tag
const (
	typeInitiation = noise.TypeInitiation
	typeResponse   = noise.TypeResponse
	typeCookie     = noise.TypeCookieReply
	typeTransport  = 4

	initiationSize = noise.InitiationSize
	responseSize   = noise.ResponseSize
	cookieSize     = noise.CookieReplySize
	headerSize     = 16
	tagSize        = 16
	macSize        = noise.MACSize
	keepaliveSize  = headerSize + tagSize
)

// OpenedInitiationSize is the length of the opened initiation that a [SteerFunc] gets, and that [Engine.Inject] takes.
const OpenedInitiationSize = noise.OpenedInitiationSize

var (
	le = binary.LittleEndian
	be = binary.BigEndian
)

// messageType returns the type of a datagram, or 0 if the type is unknown or the length is wrong.
func messageType(b []byte) uint32 {
	if len(b) < keepaliveSize {
		return 0
	}
	switch t := le.Uint32(b); {
	case t == typeTransport,
		t == typeInitiation && len(b) == initiationSize,
		t == typeResponse && len(b) == responseSize,
		t == typeCookie && len(b) == cookieSize:
		return t
	}
	return 0
}

// padded returns the padded length of a packet of n bytes: a multiple of 16, but at most the MTU. A packet larger than
// the device's MTU is not padded, because padding could make it exceed the engine's MTU too.
func padded(n, mtu int) int {
	return max(n, min((n+paddingMultiple-1)&^(paddingMultiple-1), mtu))
}

// Limits and timers of the protocol (whitepaper §6).
const (
	RekeyAfterMessages  = 1 << 60           // §6.2: a sender starts a handshake after so many messages
	RejectAfterMessages = 1<<64 - 1<<13 - 1 // §6.2: the first counter that is neither sent nor accepted
	// §6.2: when sending, the initiator starts a new handshake once its keys reach this age
	RekeyAfterTime   = 120 * time.Second
	RejectAfterTime  = 180 * time.Second // §6.2: keys of this age are neither used for sending nor accepted
	RekeyAttemptTime = 90 * time.Second  // §6.4: a handshake is given up after this time
	RekeyTimeout     = 5 * time.Second   // §6.1: the minimum time between two initiations
	// §6.5: a keepalive is sent this long after data was received, if nothing else was sent
	KeepaliveTimeout = 10 * time.Second
)

// Rules that the whitepaper leaves to implementations; values are those of the Linux kernel and wireguard-go.
const (
	// §6.1: added to RekeyTimeout against collisions
	rekeyTimeoutJitter = 334 * time.Millisecond
	maxAttempts        = int32(RekeyAttemptTime / RekeyTimeout) // retransmissions before giving up
	// §6.2: key age at which an initiator that only receives starts a new handshake
	rekeyOnReceive = RejectAfterTime - KeepaliveTimeout - RekeyTimeout
	// §6.5: a handshake starts this long after data was sent, if nothing was received
	newHandshakeAfter = KeepaliveTimeout + RekeyTimeout
	// §6.3: idle time after which a device's state is erased
	eraseAfter = 3 * RejectAfterTime
	// §5.1: minimum time between accepted initiations of a device
	initiationInterval = time.Second / 50
	cookieLifetime     = 120 * time.Second // §5.4.7: how long a received cookie is used
	paddingMultiple    = 16                // §5.4.6
)

// Timestamp is a TAI64N label: 8 bytes of seconds since 1970 TAI plus 2^62, 4 bytes of nanoseconds, big endian
// (D. J. Bernstein, "TAI64, TAI64N, and TAI64NA"). Labels are compared as bytes. Zero is before every other.
type Timestamp = [12]byte

const (
	tai64Base   = 0x400000000000000a
	nanosecond  = 1_000_000_000
	whitenerLow = 1<<24 - 1 // these bits of the nanoseconds are cleared to prevent timing leaks, as in wireguard-go
)

// stamp converts a wall clock time to a TAI64N timestamp.
func stamp(t time.Time) (ts Timestamp) {
	be.PutUint64(ts[:], tai64Base+uint64(t.Unix()))
	be.PutUint32(ts[8:], uint32(t.Nanosecond())&^whitenerLow)
	return ts
}

// TimeOf converts a TAI64N timestamp to a wall clock time.
func TimeOf(ts Timestamp) time.Time {
	return time.Unix(int64(be.Uint64(ts[:])-tai64Base), int64(be.Uint32(ts[8:])))
}

// after reports whether a is later than b.
func after(a, b Timestamp) bool { return bytes.Compare(a[:], b[:]) > 0 }

func later(a, b Timestamp) Timestamp {
	if after(b, a) {
		return b
	}
	return a
}

// successor returns the smallest timestamp after ts; ok is false on overflow.
func successor(ts Timestamp) (next Timestamp, ok bool) {
	seconds, nanos := be.Uint64(ts[:]), be.Uint32(ts[8:])
	if nanos+1 < nanosecond {
		nanos++
	} else {
		seconds, nanos = seconds+1, 0
	}
	be.PutUint64(next[:], seconds)
	be.PutUint32(next[8:], nanos)
	return next, after(next, ts)
}

// nextSent returns the timestamp for the next initiation. That is the current time or, if the clock is behind, the
// smallest timestamp after the last one sent. A slow clock therefore delays nothing.
func nextSent(now time.Time, last Timestamp) (Timestamp, bool) {
	ts := stamp(now)
	if after(ts, last) {
		return ts, true
	}
	return successor(last)
}
