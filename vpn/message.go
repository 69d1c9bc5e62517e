package vpn

import (
	"encoding/binary"
	"time"
)

// Message types and sizes (whitepaper §5.4). All integers are little endian, the three bytes after the type are zero.
//
//	initiation  type 1 │ sender │ ephemeral │ static+tag │ timestamp+tag │ mac1 │ mac2
//	                 4        4          32           48              28     16     16   = 148
//	response    type 2 │ sender │ receiver │ ephemeral │ empty+tag │ mac1 │ mac2
//	                 4        4          4          32          16     16     16          = 92
//	cookie      type 3 │ receiver │ nonce │ cookie+tag
//	                 4          4      24           32                                    = 64
//	transport   type 4 │ receiver │ counter │ packet+padding+tag
//	                 4          4         8   16…                                         ≥ 32
const (
	typeInitiation = 1
	typeResponse   = 2
	typeCookie     = 3
	typeTransport  = 4

	initiationSize = 148
	responseSize   = 92
	cookieSize     = 64
	headerSize     = 16
	tagSize        = 16
	macSize        = 16
	keepaliveSize  = headerSize + tagSize
)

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

// padded returns the padded length of a packet of n bytes: a multiple of 16, but at most the MTU. A packet larger than the
// device's MTU is not padded, because padding could make it exceed the gateway's MTU too.
func padded(n, mtu int) int {
	return max(n, min((n+paddingMultiple-1)&^(paddingMultiple-1), mtu))
}

// Limits and timers of the protocol (whitepaper §6).
const (
	RekeyAfterMessages  = 1 << 60           // §6.2: a sender starts a handshake after so many messages
	RejectAfterMessages = 1<<64 - 1<<13 - 1 // §6.2: the first counter that is neither sent nor accepted
	RekeyAfterTime      = 120 * time.Second // §6.2: an initiator that sends starts a handshake when its keys have this age
	RejectAfterTime     = 180 * time.Second // §6.2: keys of this age are neither used for sending nor accepted
	RekeyAttemptTime    = 90 * time.Second  // §6.4: a handshake is given up after this time
	RekeyTimeout        = 5 * time.Second   // §6.1: the minimum time between two initiations
	KeepaliveTimeout    = 10 * time.Second  // §6.5: a keepalive is sent this long after data was received, if nothing else was sent
)

// Rules that the whitepaper leaves to implementations; values are those of the Linux kernel and wireguard-go.
const (
	rekeyTimeoutJitter = 334 * time.Millisecond                            // §6.1: added to RekeyTimeout against collisions
	maxAttempts        = int32(RekeyAttemptTime / RekeyTimeout)            // retransmissions before giving up
	rekeyOnReceive     = RejectAfterTime - KeepaliveTimeout - RekeyTimeout // §6.2: an initiator that only receives starts a handshake at this age
	newHandshakeAfter  = KeepaliveTimeout + RekeyTimeout                   // §6.5: after data was sent and nothing received
	eraseAfter         = 3 * RejectAfterTime                               // §6.3: the state of an idle device is erased
	initiationInterval = time.Second / 50                                  // §5.1: minimum time between accepted initiations of a device
	cookieLifetime     = 120 * time.Second                                 // §5.4.7: how long a received cookie is used
	paddingMultiple    = 16                                                // §5.4.6
)
