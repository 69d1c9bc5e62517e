package vpn

import (
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"gatemesh/vpn/filter"
	"gatemesh/vpn/tun"
)

// peer is the state of one device that has a session here or is getting one.
type peer struct {
	*staticKey
	trunk    *trunk           // nil: the peer is a device
	secret   [32]byte         // X25519 of both static keys; guarded by mu; zero after the end or as long as no handshake needed it
	secretOf *clusterIdentity // our key in secret; guarded by mu

	// Read by the packet path without a lock; written under mu.
	endpoint atomic.Pointer[endpoint]     // confirmed address; nil: none yet
	current  atomic.Pointer[keypair]      // nil: none, packets are staged
	mappings atomic.Pointer[tun.Mappings] // nil: none
	dead     atomic.Bool                  // the session has ended: nothing may be sent or accepted any more

	paused          atomic.Bool  // nothing is sealed
	transferred     atomic.Bool  // paused because a final export gave the session away
	mtu             atomic.Int32 // see Device
	tooBigDue       atomic.Int64 // when the errors of fitMTU would have been sent at their mean rate, on the engine's clock
	reportHeardFrom atomic.Int64 // from when on HeardWhilePaused is reported, on the engine's clock; 0: not paused; written under mu
	heard           atomic.Int64 // when the last authenticated message came in or the device was taken over, on the engine's clock; 0: never

	timers    timers
	flows     filter.Flows
	successor flowSuccessor
	rxBytes   atomic.Uint64
	txBytes   atomic.Uint64
	takenRx   atomic.Uint64 // of rxBytes, by TakeUsage; written under mu
	takenTx   atomic.Uint64

	sentHandshake  atomic.Int64 // when the last initiation or response was sent, on the engine's clock; 0: never
	rekeyRequested atomic.Bool  // the current keypair's last-minute handshake (rekeyOnReceive) was requested
	queued         atomic.Bool  // an initiation waits for a worker

	mu             sync.Mutex // guards the fields below
	previous, next *keypair
	twins          []*keypair // of the last keypair that a response made; see RepeatResponse. Of a trunk: its former keys
	pending        *outgoing  // our initiation that has no response yet
	target         *endpoint  // where Initiate sends to; nil: the confirmed address
	candidate      *endpoint  // unconfirmed address from which messages under imported keys came last
	psk            Key
	addresses      []netip.Prefix
	keepalive      time.Duration        // see Device
	sent           Timestamp            // latest known of the whole cluster
	nextTimestamp  Timestamp            // of the initiation that made next
	response       *unconfirmedResponse // to that initiation, until the device confirms it
	held           *heldHandshake       // nil: none
	roamedEvent    *queuedEvent         // not reported yet; nil: none
	handshake      time.Time
	since          time.Time
	staged         [][]byte // packets that wait for keys, oldest first, each with room for header, padding and tag
	cookie         [macSize]byte
	cookieAt       time.Duration // 0: no cookie
	lastMAC1       [macSize]byte
	attempts       int32 // beside the booleans, to save padding
	candidateCalls uint8 // handshakes that candidates have caused since the takeover, up to maxCandidateCalls
	hasLastMAC1    bool
	routed         bool // addresses are in allowedIPs
	established    bool // was confirmed, or started by Initiate: Ended will be reported
	initiationFilter
	schedulePosition
}

// install adds a new keypair (whitepaper §6.3) and returns those that are not needed any more. As initiator, the
// gateway uses it at once; as responder, it keeps it as next until the device's first packet. Called with mu held.
//
//	initiator  next ─► previous (or current ─► previous), new ─► current
//	responder  new ─► next; on its first packet current ─► previous, next ─► current
func (p *peer) install(kp *keypair) (retired [3]*keypair) {
	if kp.initiator {
		retired[0] = p.previous
		if p.next != nil {
			retired[1] = p.current.Load()
			p.previous, p.next = p.next, nil
		} else {
			p.previous = p.current.Load()
		}
		p.current.Store(kp)
		p.rekeyRequested.Store(false)
		return retired
	}
	retired[0], retired[1] = p.next, p.previous
	p.next, p.previous = kp, nil
	return retired
}

// promote makes kp, which must be next, the current keypair. It returns the keypair that is not needed any more. The
// previous keypair may be younger than the current one if it was taken over later. Called with mu held.
func (p *peer) promote(kp *keypair) (retired *keypair) {
	retired = p.previous
	p.previous, p.next, p.response = p.current.Load(), nil, nil
	p.current.Store(kp)
	kp.confirmed.Store(true)
	p.rekeyRequested.Store(false)
	return retired
}

// expire removes the keypairs that are too old for any use and returns them. If only the previous one is left, it
// becomes the current one. Called with mu held.
func (p *peer) expire(now time.Duration) (retired [3]*keypair) {
	if kp := p.previous; kp != nil && kp.expired(now) {
		retired[1], p.previous = kp, nil
	}
	if kp := p.current.Load(); kp != nil && kp.expired(now) {
		retired[0] = kp
		p.current.Store(p.previous)
		p.previous = nil
		p.rekeyRequested.Store(false)
	}
	if kp := p.next; kp != nil && kp.expired(now) {
		retired[2], p.next = kp, nil
	}
	return retired
}

// hasNoKeys reports whether there is no keypair left. Called with mu held.
func (p *peer) hasNoKeys() bool {
	return p.current.Load() == nil && p.previous == nil && p.next == nil
}

// nextExpiry is when the oldest keypair expires; 0: there is none. Called with mu held.
func (p *peer) nextExpiry() (at time.Duration) {
	for _, kp := range [3]*keypair{p.current.Load(), p.previous, p.next} {
		if kp != nil && (at == 0 || kp.created+RejectAfterTime < at) {
			at = kp.created + RejectAfterTime
		}
	}
	return at
}
