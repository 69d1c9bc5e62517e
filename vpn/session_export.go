package vpn

import (
	"errors"
	"fmt"
	"net/netip"
	"sync/atomic"
	"time"

	"golang.org/x/crypto/blake2s"
)

// ErrNoSession means that the engine has no usable keys for the device.
var ErrNoSession = errors.New("no session with that device")

// ErrNoCounterRange means that the session's counters cannot be divided further, so the session needs new keys before
// it can be exported. Export has requested a handshake, but that request is ignored within RekeyTimeout of the last
// handshake or while SetPartitionSuspected forbids it. Call Export again later.
var ErrNoCounterRange = errors.New("session cannot be exported before its next handshake")

// ErrBusy means that a handshake with the device is in progress, or that its confirmation has not been reported yet.
// The successor would not get the new keys.
var ErrBusy = errors.New("a handshake with that device is in progress")

// handshakeReplyTime is how long a handshake is regarded as in progress after our last initiation or response. After
// this time, a final export no longer waits for the device's answer. If the answer still arrives, the session is
// confirmed at this gateway once more.
const handshakeReplyTime = time.Second

// keyExport is the last export of a keypair.
type keyExport struct {
	id       keyID
	to       uint64      // incarnation of the successor; 0 if the keys were imported and not exported since
	reported atomic.Bool // the successor knows the current minimum counter
}

// Incarnation is a random number that identifies this Engine until the process ends or RetireKeys is called. An export
// is made for one incarnation, and others refuse it.
func (e *Engine) Incarnation() uint64 { return e.incarnation.Load() }

// Export returns the state that another gateway, the successor, needs to continue a device's confirmed session without
// a handshake. The second argument is the successor's incarnation.
//
// The result is secret. Send it only to the successor, over an authenticated and encrypted connection, and never write
// it to disk. It must be imported within 1 s, or the successor would use the keys for too long. Each call permanently
// gives up another range of the keys' counters. An export must arrive at most once, so each attempt to send needs its
// own export. The preshared key is not included: the successor looks the device up itself.
//
// A final export transfers the session. This gateway stops sending under the keys, still decrypts what it receives, and
// passes packets for the device to Config.Forward, until Drop, Unpause, new keys or key expiry. If the device still
// sends to this gateway 200 ms later, HeardWhilePaused is reported every 100 ms.
//
// Export returns ErrNoSession if there are no usable keys or the device is paused. It may also return ErrNoCounterRange
// and, for a final export only, ErrBusy.
func (e *Engine) Export(k Key, to uint64, final bool) ([]byte, error) {
	p := e.peer(k)
	if p == nil {
		return nil, ErrNoSession
	}
	now := e.now()
	p.mu.Lock()
	s, err := e.exportSession(p, to, final, now)
	var staged [][]byte
	if err == nil && final {
		p.transferred.Store(true)
		staged = e.pausePeer(p)
		p.reportHeardFrom.Store(int64(now + transferGrace))
	}
	p.mu.Unlock()
	if err != nil {
		if errors.Is(err, ErrNoCounterRange) {
			e.requestHandshake(p, now)
		}
		if !final && !p.paused.Load() { // the connections of a sleeping device outlast its keys
			e.dueFlows.direct(p, to, false)
		}
		return nil, err
	}
	for _, b := range staged {
		e.forwardOrDrop(p, b[headerSize:])
	}
	e.count.exports.Add(1)
	e.dueFlows.direct(p, to, !final)
	b := s.encode()
	s.erase()
	return b, nil
}

// exportSession splits the counters of p's confirmed keypairs; if final, it stops sending under them. Called with p.mu
// held.
func (e *Engine) exportSession(p *peer, to uint64, final bool, now time.Duration) (s exportedSession, err error) {
	current := p.current.Load()
	if p.dead.Load() || (p.paused.Load() && !p.transferred.Load()) || current == nil || current.expired(now) {
		return s, ErrNoSession
	}
	// a Confirmed event after the export would undo the transfer
	if final && (p.handshakePending(now) || current.unreported.Load()) {
		return s, ErrBusy
	}
	s = exportedSession{
		to: to, from: e.Incarnation(), device: p.Key, clusterKey: current.identity.name, received: p.received,
		sent: p.sent,
	}
	if ep := p.endpoint.Load(); ep != nil {
		s.address = ep.addr
	}
	for _, kp := range [...]*keypair{current, p.previous} {
		if kp == nil || kp.expired(now) || (!kp.confirmed.Load() && !kp.imported.Load()) {
			continue
		}
		// an export starts with the newest keypair and uses one cluster key
		if kp.created > current.created || kp.identity != current.identity {
			continue
		}
		if pair, ok := e.exportKeypair(kp, to, final, now); ok {
			s.pairs[s.n] = pair
			s.n++
		} else if kp == current {
			return s, ErrNoCounterRange
		}
	}
	s.number = e.exported.Add(1)
	return s, nil
}

// handshakePending reports whether the device's reply to one of our handshake messages may be in flight. Called with mu
// held.
func (p *peer) handshakePending(now time.Duration) bool {
	return (p.next != nil && now-p.next.created < handshakeReplyTime) ||
		(p.pending != nil && now-p.pending.created < handshakeReplyTime)
}

// exportKeypair is exportSession for one keypair.
func (e *Engine) exportKeypair(kp *keypair, to uint64, final bool, now time.Duration) (exportedKeypair, bool) {
	send, sub, ok := kp.sealer.exportKey(final)
	receive, there := kp.opener.exportKey()
	if !ok || !there {
		return exportedKeypair{}, false
	}
	sh := &keyExport{id: identifyKeys(&send, &receive), to: to}
	kp.lastExport.Store(sh)
	e.imports.trackKeypair(kp, sh.id)
	sh.reported.Store(true)
	return exportedKeypair{
		id: sh.id, send: send, receive: receive, local: kp.local, remote: kp.sealer.remote,
		age: now - kp.created, initiator: kp.initiator, counters: sub, minCounter: kp.opener.minForSuccessor(),
	}, true
}

// Import stores a copy of an export and returns its device. The copy is kept until TakeOver is called, a newer export
// arrives, or the keys expire. Before TakeOver, nothing is sent or accepted under its keys. Import refuses an export
// that is malformed, too old, meant for another incarnation, or for a device that is not enrolled. It also refuses an
// export whose counters overlap those of an earlier import. Drop does not remove an import, because the import belongs
// to another gateway's session.
func (e *Engine) Import(export []byte) (Key, error) {
	h, err := e.parseImport(export)
	if err == nil {
		var next time.Duration
		if next, err = e.imports.put(h); err == nil {
			if next == h.at { // otherwise an earlier timer is already set
				wake(e.schedule.wake)
			}
			e.count.imports.Add(1)
			return h.device, nil
		}
		h.erase()
	}
	e.count.importsRefused.Add(1)
	return Key{}, fmt.Errorf("import session: %w", err)
}

// parseImport decodes an export and runs the checks that do not depend on other imports.
func (e *Engine) parseImport(export []byte) (*importedSession, error) {
	s, err := decode(export)
	if err != nil {
		return nil, err
	}
	if s.to != e.Incarnation() {
		s.erase()
		return nil, errIncarnation
	}
	if _, ok := e.cfg.Lookup(s.device); !ok {
		s.erase()
		return nil, errNotEnrolled
	}
	id := e.identities.find(func(id *clusterIdentity) bool { return id.name == s.clusterKey })
	if id == nil {
		s.erase()
		return nil, errClusterKey
	}
	now := e.now()
	h := &importedSession{exportedSession: s, identity: id}
	s.erase()
	for i := range h.pairs[:h.n] {
		h.created[i] = now - h.pairs[i].age
	}
	h.expire(now)
	if h.n == 0 {
		return nil, errTooOld
	}
	return h, nil
}

// ExpireImports erases imports whose keys are too old. Run does this automatically; call it while the Engine is not
// running.
func (e *Engine) ExpireImports() { e.imports.expire(e.now()) }

// Reasons to refuse an import.
var (
	errMalformed   = errors.New("malformed")
	errIncarnation = errors.New("export is for another gateway process")
	errTooOld      = errors.New("keys are too old")
	errNotEnrolled = errors.New("device is not enrolled")
	errClusterKey  = errors.New("export uses an unknown or retired cluster key")
	errOverlap     = errors.New("counters overlap with those of an earlier import")
	errReplaced    = errors.New("a newer export was imported")
	errFull        = errors.New("too many imported sessions")
)

// The format of an export. All integers are little endian.
//
//	version 1 │ keypairs │ to │ from │ number │ device │ received │ sent │ family │ address │ port │ keypair…
//	        1          1     8    8        8       32         12     12        1        16      2   = 101
//	keypair   send │ receive │ local │ remote │ age ms │ initiator │ depth │ first counter │ minimum
//	            32        32       4        4        4           1       1               8       8   = 94
//
// The public cluster key (32 bytes) follows, unless the session uses the cluster's first key.
const (
	exportVersion     = 1
	exportHeaderSize  = 101
	exportKeypairSize = 94
	maxExportedPairs  = 2
)

// exportedSession is the content of an export.
type exportedSession struct {
	to, from   uint64 // incarnations of the importing and the exporting gateway
	number     uint64 // sequence number of the export at the exporting gateway
	device     Key
	clusterKey Key // public key; zero: the cluster's first key
	received   Timestamp
	sent       Timestamp
	address    netip.AddrPort // invalid: none
	n          int            // number of keypairs
	pairs      [maxExportedPairs]exportedKeypair
}

// exportedKeypair is one keypair of an export, which lists the current keypair first. An exportedKeypair must be erased
// after use.
type exportedKeypair struct {
	id            keyID
	send, receive Key
	local, remote uint32
	age           time.Duration // age at the time of the export
	initiator     bool
	counters      CounterRange
	minCounter    uint64
}

// keyID identifies a keypair without revealing its keys.
type keyID [16]byte

func identifyKeys(send, receive *Key) keyID {
	var both [64]byte
	copy(both[:], send[:])
	copy(both[32:], receive[:])
	sum := blake2s.Sum256(both[:])
	clear(both[:])
	return keyID(sum[:])
}

func (s *exportedSession) erase() {
	for i := range s.pairs {
		clear(s.pairs[i].send[:])
		clear(s.pairs[i].receive[:])
	}
}

// encode serializes the export. It rounds ages up, so that the successor never underestimates the age of a key.
func (s *exportedSession) encode() []byte {
	b := make([]byte, 0, exportHeaderSize+s.n*exportKeypairSize+len(s.clusterKey))
	b = append(b, exportVersion, byte(s.n))
	b = le.AppendUint64(b, s.to)
	b = le.AppendUint64(b, s.from)
	b = le.AppendUint64(b, s.number)
	b = append(b, s.device[:]...)
	b = append(b, s.received[:]...)
	b = append(b, s.sent[:]...)
	var family byte
	var address [16]byte
	switch a := s.address.Addr(); {
	case a.Is4():
		family = 4
		copy(address[:], a.AsSlice())
	case a.Is6():
		family, address = 6, a.As16()
	}
	b = append(b, family)
	b = append(b, address[:]...)
	b = le.AppendUint16(b, s.address.Port())
	for _, p := range s.pairs[:s.n] {
		b = append(b, p.send[:]...)
		b = append(b, p.receive[:]...)
		b = le.AppendUint32(b, p.local)
		b = le.AppendUint32(b, p.remote)
		b = le.AppendUint32(b, uint32((p.age+time.Millisecond-1)/time.Millisecond))
		var initiator byte
		if p.initiator {
			initiator = 1
		}
		b = append(b, initiator, p.counters.depth)
		b = le.AppendUint64(b, p.counters.first)
		b = le.AppendUint64(b, p.minCounter)
	}
	if s.clusterKey != (Key{}) {
		b = append(b, s.clusterKey[:]...)
	}
	return b
}

// decode is the strict inverse of encode.
func decode(b []byte) (s exportedSession, err error) {
	if len(b) < exportHeaderSize || b[0] != exportVersion {
		return s, errMalformed
	}
	s.n = int(b[1])
	size := exportHeaderSize + s.n*exportKeypairSize
	if len(b) == size+len(s.clusterKey) && Key(b[size:]) != (Key{}) {
		b, s.clusterKey = b[:size], Key(b[size:])
	}
	if s.n < 1 || s.n > maxExportedPairs || len(b) != size {
		return s, errMalformed
	}
	s.to = le.Uint64(b[2:])
	s.from = le.Uint64(b[10:])
	s.number = le.Uint64(b[18:])
	s.device = Key(b[26:58])
	s.received = Timestamp(b[58:70])
	s.sent = Timestamp(b[70:82])
	var ok bool
	if s.address, ok = decodeAddress(b[82], [16]byte(b[83:99]), le.Uint16(b[99:])); !ok || s.device == (Key{}) {
		return s, errMalformed
	}
	for i := range s.pairs[:s.n] {
		if s.pairs[i], ok = decodePair(b[exportHeaderSize+i*exportKeypairSize:]); !ok {
			s.erase()
			return s, errMalformed
		}
	}
	if s.n == 2 && (s.pairs[0].id == s.pairs[1].id || s.pairs[0].age > s.pairs[1].age) {
		s.erase()
		return s, errMalformed
	}
	return s, nil
}

func decodeAddress(family byte, address [16]byte, port uint16) (a netip.AddrPort, ok bool) {
	switch family {
	case 0:
		return a, address == [16]byte{} && port == 0
	case 4:
		return netip.AddrPortFrom(netip.AddrFrom4([4]byte(address[:])),
			port), port != 0 && [12]byte(address[4:]) == [12]byte{}
	case 6:
		ip := netip.AddrFrom16(address)
		return netip.AddrPortFrom(ip, port), port != 0 && !ip.Is4In6()
	}
	return a, false
}

// decodePair decodes the keypair at the beginning of b, which is long enough.
func decodePair(b []byte) (p exportedKeypair, ok bool) {
	p = exportedKeypair{
		send: Key(b), receive: Key(b[32:]),
		local: le.Uint32(b[64:]), remote: le.Uint32(b[68:]),
		age:        time.Duration(le.Uint32(b[72:])) * time.Millisecond,
		initiator:  b[76] == 1,
		counters:   CounterRange{first: le.Uint64(b[78:]), depth: b[77]},
		minCounter: le.Uint64(b[86:]),
	}
	p.id = identifyKeys(&p.send, &p.receive)
	ok = b[76] <= 1 && p.counters.valid() && p.minCounter <= RejectAfterMessages && p.local != 0
	return p, ok
}

// Two gateways must never send with the same key and counter, so a key's 2^60 counters are divided among them. A
// gateway sends in the first of 32 subranges of its range. Each export hands the next subrange to the successor, which
// divides it again. A successor's counters are therefore always above its predecessors', and the device accepts them.
//
//	fresh key  │0 sent here  │1 first export            │2 second export │ … │31│
//	                         │0 successor sends│1│ … │31│
const (
	subrangeBits  = 5
	maxRangeDepth = 4                   // maximum number of takeovers of one key; the last subrange has 2^35 counters
	maxSubranges  = 1<<subrangeBits - 1 // maximum number of exports per range
	// upper limit of a successor's random start offset, because 32-bit kernels compute replay window distances modulo
	// 2^37
	maxStartOffset = 1 << 30
	counterMargin  = 1 << 32 // messages sent in RejectAfterTime at 20 million per second
)

// CounterRange is a range of a key's send counters. Its size follows from depth, the number of divisions; the zero
// value is the whole range of a new key.
type CounterRange struct {
	first uint64
	depth uint8
}

func (r CounterRange) size() uint64 { return RekeyAfterMessages >> (subrangeBits * r.depth) }

// Start is the first counter of the range.
func (r CounterRange) Start() uint64 { return r.first }

// End is the first counter that the holder of the range must not use itself.
func (r CounterRange) End() uint64 { return r.first + r.size()>>subrangeBits }

// Subrange returns the range that the n-th export hands over, counting from 1; ok is false if there is no such
// subrange.
func (r CounterRange) Subrange(n int) (sub CounterRange, ok bool) {
	if r.depth >= maxRangeDepth || n < 1 || n > maxSubranges {
		return CounterRange{}, false
	}
	sub.depth = r.depth + 1
	sub.first = r.first + uint64(n)*sub.size()
	return sub, true
}

// valid reports whether r can be a result of subrange.
func (r CounterRange) valid() bool {
	return r.depth >= 1 && r.depth <= maxRangeDepth && r.first%r.size() == 0 && r.first >= r.size() &&
		r.first <= RekeyAfterMessages-r.size()
}

// minCounter is the lowest counter that the successor of a key must accept, encoded as the key's ID and the counter,
// little endian.
type minCounter struct {
	id      keyID
	counter uint64
}

const minCounterSize = 16 + 8

// MinCounters reports, for each exported key, the lowest counter that the successor may still accept. The successor
// needs these counters to refuse replays of messages that this gateway has received. The first argument is the
// successor's incarnation. MinCounters calls fn with the changes since the last call, in chunks of at most size bytes.
// The caller must send the chunks over the same kind of connection as exports. fn must not retain a chunk.
func (e *Engine) MinCounters(to uint64, size int, fn func(chunk []byte)) {
	counters := e.imports.takeUnreported(to, e.now())
	chunk := make([]byte, 0, min(len(counters)*minCounterSize, max(size, minCounterSize)))
	for _, m := range counters {
		if len(chunk)+minCounterSize > cap(chunk) {
			fn(chunk)
			chunk = chunk[:0]
		}
		chunk = append(chunk, m.id[:]...)
		chunk = le.AppendUint64(chunk, m.counter)
	}
	if len(chunk) > 0 {
		fn(chunk)
	}
}

// RaiseMinCounters applies a chunk of another gateway's MinCounters. It ignores keys that were not imported.
func (e *Engine) RaiseMinCounters(chunk []byte) error {
	if len(chunk)%minCounterSize != 0 {
		return fmt.Errorf("raise minimum counters: %w", errMalformed)
	}
	for i := 0; i < len(chunk); i += minCounterSize {
		if le.Uint64(chunk[i+16:]) > RejectAfterMessages {
			return fmt.Errorf("raise minimum counters: %w", errMalformed)
		}
	}
	e.imports.raiseMinCounters(chunk)
	return nil
}

// noteAccepted records that messages were accepted under kp. The packet path calls it once per run of messages; it
// takes a lock only about once per second and session.
func (m *importedSessions) noteAccepted(kp *keypair) {
	s := kp.lastExport.Load()
	if s == nil || s.to == 0 || !s.reported.Load() || !s.reported.Swap(false) {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.unreported = append(m.unreported, kp)
}

// takeUnreported returns the minimum counters of keypairs that were exported to that incarnation and have accepted
// messages since the last call.
func (m *importedSessions) takeUnreported(to uint64, now time.Duration) (counters []minCounter) {
	m.mu.Lock()
	all := m.unreported
	m.unreported = nil
	m.mu.Unlock() // the packet path must not wait for the loop
	rest := all[:0]
	for _, kp := range all {
		switch s := kp.lastExport.Load(); {
		case kp.expired(now):
		case s.to == to && !s.reported.Load(): // otherwise a newer export has carried the current minimum
			s.reported.Store(true) // before the counter is read, so that later messages are reported next time
			counters = append(counters, minCounter{s.id, kp.opener.minForSuccessor()})
		case s.to != to:
			rest = append(rest, kp)
		}
	}
	clear(all[len(rest):])
	m.mu.Lock()
	defer m.mu.Unlock()
	m.unreported = append(rest, m.unreported...)
	return counters
}

// raiseMinCounters applies a well-formed chunk.
func (m *importedSessions) raiseMinCounters(chunk []byte) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for ; len(chunk) > 0; chunk = chunk[minCounterSize:] {
		if k := m.records.Get(keyID(chunk)); k != nil {
			k.minCounter = max(k.minCounter, le.Uint64(chunk[16:]))
			if k.inUse != nil {
				k.inUse.opener.raiseMinCounter(k.minCounter)
			}
		}
	}
}
