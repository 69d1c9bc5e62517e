package vpn

import (
	"crypto/rand"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/crypto/chacha20poly1305"
	"golang.zx2c4.com/wireguard/replay"

	"gatemesh/vpn/noise"
)

// keypair holds a session's keys for both directions. Its non-atomic fields are set before it is published.
type keypair struct {
	peer         *peer
	identity     *clusterIdentity // our key in the handshake
	local        uint32           // receiver index in messages to us
	created      time.Duration    // on the engine's clock; for imported keys, derived from their age at export
	responded    time.Duration    // when our response with these keys was made; 0 for other keys
	initiator    bool
	foreignIndex bool                      // the local index was chosen by another gateway
	confirmed    atomic.Bool               // the device has proven to this gateway that it has the keys
	imported     atomic.Bool               // the keys were taken over, so a new source address is only a candidate
	unreported   atomic.Bool               // the Confirmed event of these keys was not reported yet
	lastExport   atomic.Pointer[keyExport] // the last export or the import; nil: neither has happened
	chain        atomic.Pointer[keypair]   // next keypair in the same slot of the index table
	sealer       sealer
	opener       opener
}

// newKeypair returns a keypair with WireGuard's cipher.
func newKeypair(p *peer, id *clusterIdentity, k *noise.Keys, created time.Duration, initiator bool) *keypair {
	return chaChaSuite.newKeypair(p, id, k, created, initiator)
}

func (s *suite) newKeypair(p *peer, id *clusterIdentity, k *noise.Keys, created time.Duration, initiator bool) *keypair {
	kp := &keypair{peer: p, identity: id, local: k.Local, created: created, initiator: initiator}
	kp.confirmed.Store(initiator)
	kp.sealer.remote = k.Remote
	kp.sealer.limit.Store(min(kp.sealer.counters.End(), s.maxMessages))
	kp.sealer.init(&k.Send, s.newAEAD)
	kp.opener.init(&k.Receive, s.newAEAD)
	return kp
}

// expired reports whether the keys are too old for any use (whitepaper §6.2).
func (kp *keypair) expired(now time.Duration) bool { return now-kp.created >= RejectAfterTime }

// usable reports whether packets can be sealed now. kp may be nil.
func (kp *keypair) usable(now time.Duration) bool {
	return kp != nil && !kp.expired(now) && kp.sealer.next.Load() < kp.sealer.limit.Load()
}

// stale reports whether the sender should start a handshake (whitepaper §6.2). That is the case if kp's counter range
// is nearly used up, or if this gateway initiated kp more than RekeyAfterTime ago. RekeyAfterMessages needs no check,
// because a counter range ends long before it.
func (kp *keypair) stale(now time.Duration) bool {
	limit := kp.sealer.limit.Load()
	margin := min(counterMargin, limit/2) // AES-GCM has fewer counters than counterMargin
	return kp.sealer.next.Load()+margin > limit || (kp.initiator && now-kp.created > RekeyAfterTime)
}

// erase overwrites both keys, once running seal and open calls have finished. A cipher that a part has borrowed is
// overwritten when the part has run.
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

// countWaits adds the contention count to an engine counter and resets it.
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

	mu keyMutex // guards the fields below
	keyedCipher
	nonce          [chacha20poly1305.NonceSize]byte
	counters       CounterRange
	subrangesGiven int  // number of subranges of sealer.counters that have been exported
	stopped        bool // nothing is sealed
}

// seal turns a packet into a transport message in place. The packet is at b[headerSize:], padded and n bytes long; b
// needs capacity for tagSize more bytes. It returns false if the keys are erased or stopped, or their counters are used
// up.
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

// reserve writes a header with a unique counter into each message and lends the cipher. The caller must seal each
// message exactly once. If seal would refuse any of the messages, reserve does nothing and returns false.
func (s *sealer) reserve(messages [][]byte) (cipherLoan, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	first := s.next.Load()
	end := first + uint64(len(messages))
	if s.aead == nil || s.stopped || end > s.limit.Load() {
		return cipherLoan{}, false
	}
	s.next.Store(end)
	for i, m := range messages {
		s.putHeader(m, first+uint64(i))
	}
	return s.lend(), true
}

// exportKey returns the key and the next subrange of its counters, which this gateway will never use. If stop is set,
// sealing stops.
func (s *sealer) exportKey(stop bool) (key Key, sub CounterRange, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if sub, ok = s.counters.Subrange(s.subrangesGiven + 1); !ok || s.aead == nil {
		return key, CounterRange{}, false
	}
	s.subrangesGiven++
	s.stopped = s.stopped || stop
	return s.key, sub, true
}

// advance switches to a counter range that another gateway has exported back to this gateway. The second argument is
// the next counter to use. It returns false unless the range is above all counters used here.
func (s *sealer) advance(to CounterRange, from uint64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.aead == nil || to.first < s.limit.Load() || from < to.first {
		return false
	}
	s.counters = to
	s.subrangesGiven = 0
	s.next.Store(from)
	s.limit.Store(to.End())
	return true
}

// exhaust marks all counters as used, those for exports included.
func (s *sealer) exhaust() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.next.Store(s.limit.Load())
	s.subrangesGiven = maxSubranges
}

// setStopped stops or resumes sealing. Resuming cannot reuse a counter of the successor: this gateway stays below
// s.limit, and exported ranges start at s.limit or higher.
func (s *sealer) setStopped(stopped bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.stopped = stopped
}

func (s *sealer) erase() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.keyedCipher.erase()
}

// opener is the receiving half of a keypair.
type opener struct {
	mu    keyMutex // guards the fields below
	nonce [chacha20poly1305.NonceSize]byte
	keyedCipher
	minCounter uint64 // lower counters are refused
	top        uint64 // one above the greatest accepted counter
	window     window
	gaps       gaps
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

// accept performs the same replay check as opener.open, for a message that was already authenticated with a borrowed
// cipher.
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
	if counter != o.top {
		o.gaps.note(counter, o.top)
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

// raiseMinCounter makes o refuse all counters below the given value from now on.
func (o *opener) raiseMinCounter(to uint64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.minCounter = max(o.minCounter, to)
}

// exportKey returns the receiving key, or false if the key has been erased.
func (o *opener) exportKey() (Key, bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.key, o.aead != nil
}

// borrow lends the cipher, or returns false if the key has been erased. Pass each authentic message to accept.
func (o *opener) borrow() (cipherLoan, bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.aead == nil {
		return cipherLoan{}, false
	}
	return o.lend(), true
}

func (o *opener) erase() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.keyedCipher.erase()
}

// smallWindow is the number of counters that a replay window covers before it allocates a full-size filter. An idle
// device sends only a few keepalives under a key, so it never needs the full filter.
const smallWindow = 256

// window is a replay window. It starts as a small bitmap, and switches to wireguard-go's filter (RFC 6479, 8128
// counters, 1 KB) at the first counter beyond smallWindow. The zero value is ready.
type window struct {
	seen  [smallWindow / 64]uint64 // one bit for each counter below smallWindow; used only while window.whole is nil
	whole *replay.Filter
}

// ValidateCounter reports whether a counter is below limit and new, and records it.
func (w *window) ValidateCounter(counter, limit uint64) bool {
	if w.whole != nil {
		return w.whole.ValidateCounter(counter, limit)
	}
	if counter >= limit {
		return false
	}
	if counter >= smallWindow {
		w.grow(limit)
		return w.whole.ValidateCounter(counter, limit)
	}
	block, bit := &w.seen[counter/64], uint64(1)<<(counter%64)
	fresh := *block&bit == 0
	*block |= bit
	return fresh
}

func (w *window) grow(limit uint64) {
	w.whole = new(replay.Filter)
	for i := range uint64(smallWindow) {
		if w.seen[i/64]&(1<<(i%64)) != 0 {
			w.whole.ValidateCounter(i, limit)
		}
	}
}

// A receiver index is a table slot with twelve random bits above it, so the packet path finds a keypair with two loads
// and no lock. Slots are chosen at random too, so an index reveals nothing about the number of devices. The random bits
// keep late packets for a removed keypair from matching the next keypair in the same slot.
//
//	31        20 19     10 9       0
//	│ random tag │  page  │  entry  │
//
// Imported keypairs have indices chosen by another gateway, so keypairs that share a slot are chained. If their whole
// indices collide, a message is tried under each keypair.
const (
	entryBits = 10
	pageBits  = 10
	slotBits  = entryBits + pageBits
	slotMask  = 1<<slotBits - 1
	entryMask = 1<<entryBits - 1
)

var errIndices = errors.New("receiver indices used up")

// indexTable finds keypairs by receiver index. The zero value is ready.
type indexTable struct {
	pages [1 << pageBits]atomic.Pointer[indexPage]

	mu   sync.Mutex // guards the fields below, indexPage.reserved, and writes to keypairs and chains
	free []uint32   // free slots in the pages that grow has added
	made uint32     // number of pages added by indexTable.grow
}

type indexPage struct {
	keypairs [1 << entryBits]atomic.Pointer[keypair]
	reserved [1 << entryBits]uint32 // index in use, 0: none
}

// get returns the first keypair with that index, or nil.
func (t *indexTable) get(index uint32) *keypair {
	page := t.pages[index&slotMask>>entryBits].Load()
	if page == nil {
		return nil
	}
	return page.keypairs[index&entryMask].Load().find(index)
}

// find returns the first keypair with that index in the chain that begins with kp, or nil. kp may be nil.
func (kp *keypair) find(index uint32) *keypair {
	for kp != nil && kp.local != index {
		kp = kp.chain.Load()
	}
	return kp
}

// nextSameIndex returns the next keypair in the chain with the same index, or nil.
func (kp *keypair) nextSameIndex() *keypair { return kp.chain.Load().find(kp.local) }

// reserve returns a random unused index, never 0.
func (t *indexTable) reserve() (uint32, error) {
	var random [8]byte
	rand.Read(random[:])
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.free) < 1<<entryBits/2 && t.made < 1<<pageBits {
		t.grow()
	}
	n := uint32(len(t.free))
	if n == 0 {
		return 0, errIndices
	}
	i := le.Uint32(random[:]) % n
	slot := t.free[i]
	t.free[i] = t.free[n-1]
	t.free = t.free[:n-1]
	index := le.Uint32(random[4:])&^slotMask | slot
	if index == 0 {
		index = 1 << slotBits
	}
	t.pages[slot>>entryBits].Load().reserved[slot&entryMask] = index
	return index, nil
}

// grow adds a page, so that there is always a choice of slots. Called with mu held.
func (t *indexTable) grow() {
	t.page(t.made)
	for i := range uint32(1 << entryBits) {
		t.free = append(t.free, t.made<<entryBits|i)
	}
	t.made++
}

// page returns page n, allocating it if necessary. Called with mu held.
func (t *indexTable) page(n uint32) *indexPage {
	page := t.pages[n].Load()
	if page == nil {
		page = new(indexPage)
		t.pages[n].Store(page)
	}
	return page
}

// put publishes a keypair under its index, which was reserved or comes from another gateway.
func (t *indexTable) put(kp *keypair) {
	t.mu.Lock()
	defer t.mu.Unlock()
	slot := &t.page(kp.local & slotMask >> entryBits).keypairs[kp.local&entryMask]
	kp.chain.Store(slot.Load())
	slot.Store(kp)
}

// remove removes a keypair if present. Its index stays reserved. A concurrent reader that has reached kp can still
// follow the rest of the chain.
func (t *indexTable) remove(kp *keypair) {
	t.mu.Lock()
	defer t.mu.Unlock()
	page := t.pages[kp.local&slotMask>>entryBits].Load()
	if page == nil {
		return
	}
	at := &page.keypairs[kp.local&entryMask]
	for at.Load() != nil && at.Load() != kp {
		at = &at.Load().chain
	}
	if at.Load() == kp {
		at.Store(kp.chain.Load())
	}
}

// release frees a reserved index. It ignores indices that are free or were chosen by another gateway.
func (t *indexTable) release(index uint32) {
	t.mu.Lock()
	defer t.mu.Unlock()
	slot := index & slotMask
	page := t.pages[slot>>entryBits].Load()
	if page == nil || index == 0 || page.reserved[slot&entryMask] != index {
		return
	}
	page.reserved[slot&entryMask] = 0
	t.free = append(t.free, slot)
}
