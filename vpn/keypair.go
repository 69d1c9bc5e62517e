package vpn

import (
	"crypto/cipher"
	"reflect"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/crypto/chacha20poly1305"
)

// keypair holds a session's keys for both directions. Its non-atomic fields are set before it is published.
type keypair struct {
	peer         *peer
	identity     *clusterIdentity // our key in the handshake
	local        uint32           // receiver index in messages to us
	created      time.Duration    // on the engine's clock; for imported keys, derived from their age at export
	initiator    bool
	foreignIndex bool                      // another gateway has chosen local
	confirmed    atomic.Bool               // the device has proven to this gateway that it has the keys
	imported     atomic.Bool               // the keys were taken over, so a new source address is only a candidate
	unreported   atomic.Bool               // the Confirmed event of these keys was not reported yet
	lastExport   atomic.Pointer[keyExport] // the last export or the import; nil: neither has happened
	chain        atomic.Pointer[keypair]   // next keypair in the same slot of the index table
	sealer       sealer
	opener       opener
}

func newKeypair(p *peer, id *clusterIdentity, k *keys, created time.Duration, initiator bool) *keypair {
	kp := &keypair{peer: p, identity: id, local: k.local, created: created, initiator: initiator}
	kp.confirmed.Store(initiator)
	kp.sealer.aead, kp.sealer.remote = newAEAD(&k.send), k.remote
	kp.sealer.limit.Store(kp.sealer.counters.end())
	kp.opener.aead = newAEAD(&k.receive)
	clear(k.send[:])
	clear(k.receive[:])
	return kp
}

// expired reports whether the keys are too old for any use (whitepaper §6.2).
func (kp *keypair) expired(now time.Duration) bool { return now-kp.created >= RejectAfterTime }

// usable reports whether packets can be sealed now. kp may be nil.
func (kp *keypair) usable(now time.Duration) bool {
	return kp != nil && !kp.expired(now) && kp.sealer.next.Load() < kp.sealer.limit.Load()
}

// stale reports whether the sender should start a handshake (whitepaper §6.2). A counter range ends long before
// RekeyAfterMessages.
func (kp *keypair) stale(now time.Duration) bool {
	return kp.sealer.next.Load()+counterMargin > kp.sealer.limit.Load() || kp.initiator && now-kp.created > RekeyAfterTime
}

// erase overwrites both keys, once running seal and open calls have finished. A helper's part erases its own copy after use.
func (kp *keypair) erase() {
	kp.sealer.erase()
	kp.opener.erase()
}

// keyMutex is a mutex that counts contended Lock calls.
type keyMutex struct {
	sync.Mutex
	waits atomic.Uint32
}

func (m *keyMutex) Lock() {
	if !m.TryLock() {
		m.waits.Add(1)
		m.Mutex.Lock()
	}
}

// countWaits adds the contention count to a gateway counter and resets it.
func (m *keyMutex) countWaits(to *atomic.Uint64) {
	if m.waits.Load() != 0 {
		to.Add(uint64(m.waits.Swap(0)))
	}
}

// sealer is the sending half of a keypair. One mutex covers choosing a counter, sealing with it and erasing the key, so
// that no counter is used twice.
type sealer struct {
	next   atomic.Uint64 // counter of the next message; written under mu
	limit  atomic.Uint64 // first counter that this gateway must not use; written under mu
	remote uint32        // receiver index in messages to the device

	mu             keyMutex    // guards the fields below
	aead           cipher.AEAD // nil: erased
	nonce          [chacha20poly1305.NonceSize]byte
	counters       counterRange
	subrangesGiven int  // number of exports of this range
	stopped        bool // nothing is sealed
}

// seal turns a packet into a transport message in place. The packet is at b[headerSize:], padded and n bytes long; b needs
// capacity for tagSize more bytes. It returns false if the keys are erased or stopped, or their counters are used up.
func (s *sealer) seal(b []byte, n int) ([]byte, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	counter := s.next.Load()
	if s.aead == nil || s.stopped || counter >= s.limit.Load() {
		return nil, false
	}
	s.next.Store(counter + 1)
	s.putHeader(b, counter)
	le.PutUint64(s.nonce[4:], counter)
	s.aead.Seal(b[headerSize:headerSize], s.nonce[:], b[headerSize:headerSize+n], nil)
	return b[:headerSize+n+tagSize], true
}

func (s *sealer) putHeader(b []byte, counter uint64) {
	le.PutUint32(b, typeTransport)
	le.PutUint32(b[4:], s.remote)
	le.PutUint64(b[8:], counter)
}

// reserve writes a header with a unique counter into each message and copies the key. The caller must seal each message exactly
// once. If seal would refuse any of the messages, reserve does nothing and returns false.
func (s *sealer) reserve(messages [][]byte, key *Key) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	first, raw := s.next.Load(), aeadKey(s.aead)
	end := first + uint64(len(messages))
	if raw == nil || s.stopped || end > s.limit.Load() {
		return false
	}
	s.next.Store(end)
	for i, m := range messages {
		s.putHeader(m, first+uint64(i))
	}
	*key = *raw
	return true
}

// exportKey returns the key and the next subrange of its counters, which this gateway will never use. If stop is set, sealing
// stops.
func (s *sealer) exportKey(stop bool) (key Key, sub counterRange, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	raw := aeadKey(s.aead)
	if sub, ok = s.counters.subrange(s.subrangesGiven + 1); !ok || raw == nil {
		return key, counterRange{}, false
	}
	s.subrangesGiven++
	s.stopped = s.stopped || stop
	return *raw, sub, true
}

// advance switches to a counter range that another gateway has exported back, starting at counter from. It returns false if the
// range is not above all counters used here.
func (s *sealer) advance(to counterRange, from uint64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.aead == nil || to.first < s.limit.Load() || from < to.first {
		return false
	}
	s.counters, s.subrangesGiven = to, 0
	s.next.Store(from)
	s.limit.Store(to.end())
	return true
}

// setStopped stops or resumes sealing. Resuming is safe, because exported counters are above the limit.
func (s *sealer) setStopped(stopped bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.stopped = stopped
}

func (s *sealer) erase() {
	s.mu.Lock()
	defer s.mu.Unlock()
	eraseAEAD(s.aead)
	s.aead = nil
}

// opener is the receiving half of a keypair.
type opener struct {
	mu         keyMutex // guards the fields below
	nonce      [chacha20poly1305.NonceSize]byte
	aead       cipher.AEAD // nil: erased
	minCounter uint64      // lower counters are refused
	top        uint64      // one above the greatest accepted counter
	window     window
}

// openResult is the outcome of decrypting a transport message.
type openResult int

const (
	opened openResult = iota
	erased
	forged
	replayed
)

// open authenticates a transport message in place and returns its content with padding; a keepalive is empty. A message
// that is not authentic is destroyed. Only authentic messages move the replay window (RFC 6479).
func (o *opener) open(m []byte) ([]byte, openResult) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.aead == nil {
		return nil, erased
	}
	counter := le.Uint64(m[8:])
	le.PutUint64(o.nonce[4:], counter)
	plain, err := o.aead.Open(m[headerSize:headerSize], o.nonce[:], m[headerSize:], nil)
	if err != nil {
		return nil, forged
	}
	if !o.fresh(counter) {
		return nil, replayed
	}
	return plain, opened
}

// hasAccepted reports whether any message has been accepted under these keys.
func (o *opener) hasAccepted() bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.top > 0
}

// accept does the replay check of open for a message that was already authenticated with a copy of the key.
func (o *opener) accept(m []byte) openResult {
	o.mu.Lock()
	defer o.mu.Unlock()
	switch {
	case o.aead == nil:
		return erased
	case !o.fresh(le.Uint64(m[8:])):
		return replayed
	}
	return opened
}

// fresh reports whether the counter of an authentic message is new, and records it. Called with mu held.
func (o *opener) fresh(counter uint64) bool {
	if counter < o.minCounter || !o.window.ValidateCounter(counter, RejectAfterMessages) {
		return false
	}
	o.top = max(o.top, counter+1)
	return true
}

// authentic reports whether a transport message was sealed under this key. It destroys the message.
func (o *opener) authentic(m []byte) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.aead == nil {
		return false
	}
	copy(o.nonce[4:], m[8:headerSize])
	_, err := o.aead.Open(m[headerSize:headerSize], o.nonce[:], m[headerSize:], nil)
	return err == nil
}

// minForSuccessor returns the lowest counter that a successor may accept under these keys.
func (o *opener) minForSuccessor() uint64 {
	o.mu.Lock()
	defer o.mu.Unlock()
	return max(o.minCounter, o.top)
}

// raiseMinCounter refuses counters below to from now on.
func (o *opener) raiseMinCounter(to uint64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.minCounter = max(o.minCounter, to)
}

// key returns the key; false: it was erased.
func (o *opener) key() (Key, bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if raw := aeadKey(o.aead); raw != nil {
		return *raw, true
	}
	return Key{}, false
}

func (o *opener) erase() {
	o.mu.Lock()
	defer o.mu.Unlock()
	eraseAEAD(o.aead)
	o.aead = nil
}

// eraseAEAD overwrites the key inside x/crypto's cipher, which has no method for that. It relies on a struct whose
// first field is the key. If that ever changes, only the reference is dropped, and a test fails.
func eraseAEAD(aead cipher.AEAD) {
	if key := aeadKey(aead); key != nil {
		clear(key[:])
	}
}

func aeadKey(aead cipher.AEAD) *[chacha20poly1305.KeySize]byte {
	v := reflect.ValueOf(aead)
	if v.Kind() != reflect.Pointer || v.Elem().Kind() != reflect.Struct || v.Elem().NumField() == 0 {
		return nil
	}
	field := v.Elem().Field(0)
	if field.Type() != reflect.TypeFor[[chacha20poly1305.KeySize]byte]() {
		return nil
	}
	return (*[chacha20poly1305.KeySize]byte)(field.Addr().UnsafePointer())
}
