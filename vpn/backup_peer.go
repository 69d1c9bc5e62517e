package vpn

import (
	"context"
	"crypto/rand"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/crypto/chacha20poly1305"
	"golang.zx2c4.com/wireguard/conn"

	"gatemesh/internal/keyed"
	"gatemesh/vpn/noise"
	"gatemesh/vpn/packet"
)

// A backup peer is an extra peer in a device's configuration file, with a key of this gateway, no useful allowed IPs
// and a persistent keepalive. A client uses one socket for all peers. These keepalives therefore keep the device's NAT
// mapping to this gateway open, also for messages under the cluster key. They also tell this gateway the address of
// that mapping.
//
// The engine only receives from a backup peer. It keeps no sending key, and none of the peer's packets reach the TUN.

const (
	// backupPeerTimeout is how long a NAT mapping counts as open after a keepalive. Keepalives come every 25 s, so one
	// may be lost.
	backupPeerTimeout = 55 * time.Second
	// BackupPeerDelay is the interval at which backupPeerTimeout is checked. It is also the longest time by which the
	// event for an ordinary keepalive is delayed.
	BackupPeerDelay = time.Second
	// payloadPause is the minimum time between two reports of a backup peer's payload.
	payloadPause = 10 * time.Second
)

// BackupPeerEvent is passed to Config.BackupPeer when a backup peer's keepalive arrives or its NAT mapping closes.
// Several events may be merged into one.
type BackupPeerEvent struct {
	Device   Key
	Endpoint netip.AddrPort // where this gateway reaches the device; invalid: the NAT mapping has closed
	NewKeys  bool           // the device confirmed new keys: it has booted or rekeyed

	Rekey     bool      // set only with NewKeys: this was a scheduled rekey from the same address, not a boot
	Initiated time.Time // set only with NewKeys: the timestamp of the initiation, by the device's clock

	// PayloadTo is the destination of a packet that the device sent under the backup peer's key, and that was dropped.
	// It is invalid if there was none. At most one packet in 10 s is reported.
	PayloadTo netip.Addr
}

// backupPeer is the state of one device's backup peer.
type backupPeer struct {
	device   Key
	secret   noise.Secret // X25519 of the device's key and secretOf
	secretOf *noise.Identity
	initiationFilter
	current, next   backupPeerKey
	addr            netip.AddrPort // address of the NAT mapping; invalid if the mapping is closed
	heard           time.Duration  // last keepalive, on the engine's clock
	nextTimestamp   Timestamp      // timestamp of the initiation that created the key in field next
	queued, newKeys bool           // whether an event is queued, and whether that event reports new keys
	rekey           bool           // see BackupPeerEvent
	payloadTo       netip.Addr     // for the queued event
	nextPayload     time.Duration  // when to examine payload again, on the engine's clock
	deadline                       // when to check next whether anything has expired
}

func (h *backupPeer) before(other *backupPeer) bool { return h.at < other.at }

// backupPeerKey is the receiving half of a keypair.
type backupPeerKey struct {
	key     [32]byte
	from    netip.AddrPort // source of the initiation
	created time.Duration  // on the engine's clock
	counter uint64         // lowest acceptable counter; keepalives are too far apart to need a replay window
	index   uint32         // 0: there is no key
}

// backupPeerTable holds the backup peers of all devices that initiated within eraseAfter.
type backupPeerTable struct {
	identity   *noise.Identity                   // derived from the gateway key; nil if there is no gateway key
	identities atomic.Pointer[[]*backupIdentity] // see allIdentities
	started    time.Time
	wake       chan struct{} // capacity 1; signalled when an urgent event is queued
	filled     chan struct{} // capacity 1; signalled when needsSweep may have become true

	mu             sync.Mutex // guards the fields below and what they point to
	byDevice       *keyed.Set[Key, backupPeer]
	byIndex        keyed.Map[uint32, *backupPeer]
	expiry         priorityQueue[*backupPeer]
	changed        []*backupPeer          // peers with a queued event
	former         map[Key]netip.AddrPort // addresses that wait for a ResumeBackupPeer handshake
	resuming       map[uint32]*resumption // pending resumptions, keyed by local index
	unknownSources []netip.AddrPort       // see UnknownBackupPeersFunc
}

// newBackupPeerTable returns a table that stays empty if the key is zero.
func newBackupPeerTable(private Key) (t *backupPeerTable, err error) {
	t = &backupPeerTable{
		wake:     make(chan struct{}, 1),
		filled:   make(chan struct{}, 1),
		byDevice: keyed.NewSet(func(h *backupPeer) Key { return h.device }),
		resuming: map[uint32]*resumption{},
		started:  time.Now(),
	}
	t.identities.Store(new([]*backupIdentity))
	if private == (Key{}) {
		return t, nil
	}
	own, err := newBackupIdentity(private)
	if err != nil {
		return nil, err
	}
	t.identity = own.Identity
	t.identities.Store(&[]*backupIdentity{own})
	return t, nil
}

// BackupPeer returns the source address of the keepalives of a device's backup peer, and whether its NAT mapping is
// open.
func (e *Engine) BackupPeer(k Key) (addr netip.AddrPort, open bool) {
	t := e.backupPeers
	t.mu.Lock()
	defer t.mu.Unlock()
	if h := t.byDevice.Get(k); h != nil {
		addr = h.addr
	}
	return addr, addr.IsValid()
}

// CloseBackupPeer reports that the device has left addr. If the NAT mapping of the device's backup peer still has that
// address, the mapping is marked as closed. The next keepalive reopens it.
func (e *Engine) CloseBackupPeer(k Key, addr netip.AddrPort) {
	t := e.backupPeers
	t.mu.Lock()
	defer t.mu.Unlock()
	if h := t.byDevice.Get(k); h != nil && h.addr == addr {
		t.report(h, netip.AddrPort{})
	}
}

// watchBackupPeers expires silent backup peers, sends resumption handshakes, and passes events to Config.BackupPeer,
// until ctx is done.
func (e *Engine) watchBackupPeers(ctx context.Context) error {
	var sweep <-chan time.Time
	for began := time.Now(); ; {
		if sweep == nil && e.backupPeers.needsSweep() {
			sweep = time.After(BackupPeerDelay - time.Since(began)%BackupPeerDelay)
		}
		select {
		case <-ctx.Done():
			return nil
		case <-sweep:
			sweep = nil
			e.backupPeers.expire(e.now())
			unknownSources := e.backupPeers.takeUnknownSources()
			if len(unknownSources) > 0 && e.cfg.UnknownBackupPeers != nil {
				e.cfg.UnknownBackupPeers(unknownSources)
			}
			for k, addr := range e.backupPeers.nextFormer(e.now()) {
				e.resumeUnderEachKey(k, addr)
			}
		case <-e.backupPeers.filled:
			continue
		case <-e.backupPeers.wake:
		}
		for _, event := range e.backupPeers.takeEvents() {
			e.cfg.BackupPeer(event)
		}
	}
}

// needsSweep reports whether the table holds anything.
func (t *backupPeerTable) needsSweep() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.byDevice.Len()+len(t.changed)+len(t.former)+len(t.resuming)+len(t.unknownSources) > 0
}

func (t *backupPeerTable) takeEvents() []BackupPeerEvent {
	t.mu.Lock()
	defer t.mu.Unlock()
	events := make([]BackupPeerEvent, len(t.changed))
	for i, h := range t.changed {
		events[i] = BackupPeerEvent{
			Device: h.device, Endpoint: h.addr, NewKeys: h.newKeys && h.addr.IsValid(), PayloadTo: h.payloadTo,
		}
		if events[i].NewKeys {
			events[i].Rekey = h.rekey
			events[i].Initiated = TimeOf(h.nextTimestamp)
		}
		h.queued = false
		h.newKeys = false
		h.payloadTo = netip.Addr{}
	}
	t.changed = nil
	return events
}

// queue queues an event for a backup peer. Called with mu held.
func (t *backupPeerTable) queue(h *backupPeer) {
	if !h.queued {
		h.queued = true
		t.changed = append(t.changed, h)
	}
}

// reportPayload queues an event for message m if it is authentic and holds an IP packet. Called with mu held.
func (t *backupPeerTable) reportPayload(h *backupPeer, k *backupPeerKey, m []byte, now time.Duration) {
	if now < h.nextPayload {
		return
	}
	plain, _ := k.open(m) // empty for a forged message
	if _, _, to, ok := packet.ParseIP(plain); ok {
		h.payloadTo = to
		h.nextPayload = now + payloadPause
		t.queue(h)
	}
}

// report sets the address of a backup peer and queues an event. Called with mu held.
func (t *backupPeerTable) report(h *backupPeer, addr netip.AddrPort) {
	if !addr.IsValid() && !h.addr.IsValid() {
		return
	}
	t.queue(h)
	if h.newKeys || h.addr != addr {
		wake(t.wake)
	}
	h.addr = addr
}

// expire erases old keys, closes silent NAT mappings, and removes the backup peers that have stopped initiating.
func (t *backupPeerTable) expire(now time.Duration) {
	for t.expireFirst(now) {
	}
}

// expireFirst is expire for the backup peer with the earliest deadline. It returns false if no deadline has passed.
func (t *backupPeerTable) expireFirst(now time.Duration) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.expiry) == 0 || t.expiry[0].at > now {
		return false
	}
	h := t.expiry[0]
	if now-h.lastInitiation >= eraseAfter {
		t.erase(h)
		return true
	}
	// Nothing expires sooner than backupPeerTimeout after a message, so messages need not move the deadline.
	h.at = min(now+backupPeerTimeout, h.lastInitiation+eraseAfter)
	for _, k := range [...]*backupPeerKey{&h.current, &h.next} {
		if end := k.created + RejectAfterTime; end > now {
			h.at = min(h.at, end)
		} else {
			t.eraseKey(k)
		}
	}
	if end := h.heard + backupPeerTimeout; end > now {
		h.at = min(h.at, end)
	} else {
		t.report(h, netip.AddrPort{})
	}
	t.expiry.fix(h)
	return true
}

// add adds a backup peer, unless the table has it already. Called with mu held.
func (t *backupPeerTable) add(h *backupPeer, now time.Duration) {
	if t.byDevice.Get(h.device) == h {
		return
	}
	t.byDevice.Put(h)
	h.at = now + backupPeerTimeout
	t.expiry.push(h)
	if t.byDevice.Len() == 1 {
		wake(t.filled)
	}
}

// devices returns the devices that have an entry, whether their NAT mapping is open or not.
func (t *backupPeerTable) devices() []Key { return devicesIn(&t.mu, t.byDevice) }

// drop removes the backup peers of the devices and erases their keys.
func (t *backupPeerTable) drop(devices ...Key) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, k := range devices {
		if h := t.byDevice.Get(k); h != nil {
			t.erase(h)
		}
	}
}

// erase removes a backup peer and erases its keys. Called with mu held.
func (t *backupPeerTable) erase(h *backupPeer) {
	t.report(h, netip.AddrPort{})
	t.eraseKey(&h.current)
	t.eraseKey(&h.next)
	h.secret.Erase()
	t.byDevice.Delete(h.device)
	t.expiry.remove(h)
}

// eraseKey erases k and frees its index. Called with mu held.
func (t *backupPeerTable) eraseKey(k *backupPeerKey) {
	t.byIndex.Delete(k.index)
	*k = backupPeerKey{}
}

// backupPeerLag limits replays after a restart. The cluster remembers, across restarts, the timestamp of a device's
// last initiation to the cluster key. An initiation of a backup peer is refused if it is older than that timestamp by
// more than backupPeerLag. Some lag is allowed because a device initiates to all its peers at once, in any order.
const backupPeerLag = 2 * RekeyTimeout

// restartReplayWindow limits replays after a restart. An initiation is refused if its timestamp is less than
// restartReplayWindow before the start of this process, because the previous process may have answered it. The window
// is short because it also affects devices with a slow clock: if a clock is 2 min behind, the backup peer is locked out
// for 2 min after the start.
const restartReplayWindow = 5 * time.Minute

// backupPeerBit is set in the receiver index of a backup peer. Such an index points into the upper half of the index
// table. Sessions do not use that half unless the engine has more than half a million keypairs.
const backupPeerBit = 1 << (slotBits - 1)

// addressed reports whether a handshake message is an initiation or an awaited response to one of the table's keys.
func (t *backupPeerTable) addressed(m []byte) bool {
	if messageType(m) == typeInitiation {
		return t.named(m) != nil
	}
	r, state := t.resumed(m)
	state.Erase()
	return r != nil && state.identity.CheckMAC1(m)
}

// handleBackupPeerInitiation responds to an initiation to one of the table's keys. The NAT mapping does not count as
// open yet, because the initiation may be a replay.
func (e *Engine) handleBackupPeerInitiation(d *handshakeMessage) {
	id := e.backupPeers.identityOf(d.message()).Identity
	in, err := id.OpenInitiation(d.message())
	if err != nil {
		e.count.badHandshake.Add(1)
		return
	}
	// Other gateways know the other keys, so no trunk uses them.
	if t := e.trunks.index.Load().byKey[in.Device]; t != nil && id == e.backupPeers.identity {
		e.answerTrunk(t, in, newEndpoint(d.from))
		return
	}
	generation := e.generation.Load()
	device, ok := e.cfg.Lookup(in.Device)
	if !ok {
		e.count.unknownDevice.Add(1)
		return
	}
	response, err := e.backupPeers.respond(id, in, device, d.addr, e.now())
	e.refreshIfChanged(in.Device, generation)
	if err != nil {
		e.countRefused(err)
		return
	}
	e.handshakes.authentic()
	e.handshakes.paceBackupPeers(backupPace, e.now())
	// The response is sent even while the gateway is fenced. No other gateway uses this key, and an isolated gateway
	// relies on this handshake to learn that devices can reach it.
	if err := e.cfg.Bind.Send([][]byte{response}, d.from); err != nil {
		e.sendFailed(newEndpoint(d.from), err)
	}
	e.count.backupPeerResponses.Add(1)
	e.repeatAtBackupPeer(in.Device)
}

// handshakes returns the source of a backup peer's initiation, which is invalid once the device has confirmed the keys.
// It also returns when the confirmed keys were created, on the engine's clock, or 0 if there are none.
func (t *backupPeerTable) handshakes(device Key) (unconfirmed netip.AddrPort, confirmed time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if h := t.byDevice.Get(device); h != nil {
		return h.next.from, h.current.created
	}
	return netip.AddrPort{}, 0
}

// respond authenticates an initiation, and creates the next key and the response. It holds no lock during an X25519.
func (t *backupPeerTable) respond(
	id *noise.Identity, in *noise.Incoming, d Device, from netip.AddrPort, now time.Duration,
) ([]byte, error) {
	static := noise.NewRemote(d.Key)
	secret, err := t.secret(id, static)
	if err != nil {
		return nil, err
	}
	defer secret.Erase()
	ts, err := in.OpenTimestamp(&secret)
	if err != nil {
		return nil, err
	}
	h, err := t.recordTimestamp(id, d, &secret, ts, now)
	if err != nil {
		return nil, err
	}
	m, k, err := in.Respond(&d.PresharedKey, 0)
	if err != nil {
		return nil, err
	}
	clear(k.Send[:])
	defer clear(k.Receive[:])

	t.mu.Lock()
	defer t.mu.Unlock()
	if t.byDevice.Get(d.Key) != h || h.lastAnswered() != ts {
		return nil, errDead
	}
	t.eraseKey(&h.next)
	h.next = backupPeerKey{key: k.Receive, from: from, created: now, index: t.freeIndex()}
	h.nextTimestamp = ts
	t.byIndex.Put(h.next.index, h)
	le.PutUint32(m[4:], h.next.index)
	static.PutMAC1(m[:])
	return m[:], nil
}

// secret returns the static shared secret. It costs one X25519 unless the table has it.
func (t *backupPeerTable) secret(id *noise.Identity, device *noise.Remote) (noise.Secret, error) {
	t.mu.Lock()
	if h := t.byDevice.Get(device.Key); h != nil && h.secretOf == id {
		defer t.mu.Unlock()
		return h.secret, nil
	}
	t.mu.Unlock()
	return id.Shared(device)
}

// recordTimestamp records the timestamp of an initiation and returns the device's backup peer. It returns an error if
// the initiation is a replay or part of a flood.
func (t *backupPeerTable) recordTimestamp(
	id *noise.Identity, d Device, secret *noise.Secret, ts Timestamp, now time.Duration,
) (*backupPeer, error) {
	if after(stamp(t.started), ts) && after(ts, stamp(t.started.Add(-restartReplayWindow))) {
		return nil, errStale
	}
	if d.Received != (Timestamp{}) {
		d.Received = stamp(TimeOf(d.Received).Add(-backupPeerLag))
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	h := t.byDevice.Get(d.Key)
	if h == nil {
		h = &backupPeer{device: d.Key}
	}
	if err := h.checkTimestamp(ts, d, now); err != nil {
		return nil, err
	}
	if id == t.identity {
		h.noteAnswered(ts)
	} else {
		h.noteUnconfirmed(ts) // a stolen gateway has this key too; see SetClusterKeys
	}
	h.secret = *secret
	h.secretOf = id
	h.lastInitiation = now
	t.add(h, now)
	return h, nil
}

// freeIndex returns an unused receiver index. Called with mu held.
func (t *backupPeerTable) freeIndex() uint32 {
	for {
		var random [4]byte
		rand.Read(random[:])
		if index := le.Uint32(random[:]) | backupPeerBit; t.byIndex.Get(index) == nil && t.resuming[index] == nil {
			return index
		}
	}
}

// handleBackupPeerMessage handles a transport message if its receiver index belongs to a backup peer, and reports
// whether it does.
func (e *Engine) handleBackupPeerMessage(m []byte, from conn.Endpoint, now time.Duration) bool {
	t := e.backupPeers
	index := le.Uint32(m[4:])
	if index&backupPeerBit == 0 || IsStream(addrPort(from)) {
		return false
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	h := t.byIndex.Get(index)
	if h == nil {
		t.noteUnknownSource(addrPort(from))
		return false
	}
	k := &h.current
	if index == h.next.index {
		k = &h.next
	}
	addr := addrPort(from)
	counter := le.Uint64(m[8:])
	switch {
	case len(m) != keepaliveSize:
		e.count.badSource.Add(1) // a backup peer has no allowed IPs
		t.reportPayload(h, k, m, now)
	case now-k.created >= RejectAfterTime:
		e.count.expired.Add(1)
	case !k.fresh(counter, addr, h.addr, k == &h.next):
		e.count.replayed.Add(1)
	case !k.authentic(m):
		e.count.forged.Add(1)
	default:
		e.count.backupPeerKeepalives.Add(1)
		silence := now - h.heard
		k.counter = counter + 1
		h.heard = now
		if k == &h.next {
			if now-k.created < backupWindow {
				e.handshakes.paceBackupPeers(-backupPace, now)
			}
			h.rekey = addr == h.addr && dueForRekey(h.next.created-h.current.created, silence)
			t.eraseKey(&h.current)
			h.current = h.next
			h.next = backupPeerKey{}
			h.newKeys = true
			h.confirmTimestamp(h.nextTimestamp)
		}
		t.report(h, addr)
	}
	return true
}

// dueForRekey reports whether a running client would rekey now, given the age of its keys and how long it has been
// silent. A client rekeys in three cases. (1) The keys have reached RekeyAfterTime and the client has just sent a
// keepalive; the first initiation may be lost. (2) The keys are RekeyTimeout old: after a very fast response,
// wireguard-go starts its retransmission timer too late and repeats the handshake. (3) The keys have expired, as keys
// from a resumption do.
func dueForRekey(age, silence time.Duration) bool {
	const slack = 2 * rekeyTimeoutJitter
	return (age >= RekeyAfterTime && silence < RekeyTimeout+slack) || (age-RekeyTimeout).Abs() < slack ||
		age >= RejectAfterTime
}

// fresh reports whether to accept a keepalive with the given counter and source address. The argument open is the
// current address of the NAT mapping. An eavesdropper could redirect the mapping by sending a copy of a keepalive from
// another address, ahead of the original. Two rules counter that by preferring the address from which the handshake
// came. First, the keepalive that confirms the keys must come from that address. Second, a duplicate from that address
// is accepted, to undo the address change that the copy caused.
func (k *backupPeerKey) fresh(counter uint64, from, open netip.AddrPort, confirms bool) bool {
	switch {
	case counter >= RejectAfterMessages, confirms && counter == 0 && from != k.from:
		return false
	case counter+1 == k.counter:
		return from == k.from && open.IsValid() && open != from
	}
	return counter >= k.counter
}

// authentic checks the tag of a keepalive.
func (k *backupPeerKey) authentic(m []byte) bool {
	_, err := k.open(m)
	return err == nil
}

// open returns the decrypted content of a transport message in a new slice.
func (k *backupPeerKey) open(m []byte) ([]byte, error) {
	var nonce [chacha20poly1305.NonceSize]byte
	copy(nonce[4:], m[8:headerSize])
	return noise.NewAEAD(&k.key).Open(nil, nonce[:], m[headerSize:], nil)
}

// A restarted gateway cannot decrypt a backup peer's keepalives, and the client does not notice until it rekeys two
// minutes later. If the device roamed meanwhile, the engine would lose its address. So the engine initiates one
// handshake itself.

const (
	// resumeBatch is how many backup peers are resumed per BackupPeerDelay, at most.
	resumeBatch = 500
	// resumeInitiations bounds the initiations of a batch, of which each costs three X25519 operations. It suffices for
	// a whole batch under the gateway key and one other key.
	resumeInitiations = 2 * resumeBatch
)

// resumption is an initiation to a backup peer that waits for its response.
type resumption struct {
	*outgoing
	device Key
	secret noise.Secret
	addr   netip.AddrPort
}

// ResumeBackupPeer queues a handshake with a device's backup peer at a likely address. The handshake is skipped if the
// NAT mapping opens first. A response from addr opens the mapping. ResumeBackupPeer does not block.
func (e *Engine) ResumeBackupPeer(k Key, addr netip.AddrPort) {
	t := e.backupPeers
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.former == nil {
		t.former = map[Key]netip.AddrPort{}
	}
	if t.identity != nil && len(t.former) < maxRequests {
		t.former[k] = addr
		wake(t.filled)
	}
}

// noteUnknownSource records the source address of a message that may have been sent under the keys of a previous
// process. It records nothing while t.former still holds backup peers that wait to be resumed. Called with mu held.
func (t *backupPeerTable) noteUnknownSource(from netip.AddrPort) {
	if len(t.former) == 0 && len(t.unknownSources) < resumeBatch && time.Since(t.started) < RejectAfterTime {
		t.unknownSources = append(t.unknownSources, from)
		wake(t.filled)
	}
}

func (t *backupPeerTable) takeUnknownSources() (unknownSources []netip.AddrPort) {
	t.mu.Lock()
	defer t.mu.Unlock()
	unknownSources, t.unknownSources = t.unknownSources, nil
	return unknownSources
}

// nextFormer drops the resumptions that have timed out, and returns the next batch of backup peers to resume.
func (t *backupPeerTable) nextFormer(now time.Duration) map[Key]netip.AddrPort {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, r := range t.resuming {
		if r.timedOut(now) {
			t.endResumption(r)
		}
	}
	batch := map[Key]netip.AddrPort{}
	for k, addr := range t.former {
		if len(batch) == resumeBatch || len(batch)*len(t.allIdentities()) >= resumeInitiations {
			return batch
		}
		if h := t.byDevice.Get(k); h == nil || !h.addr.IsValid() {
			batch[k] = addr
		}
		delete(t.former, k)
	}
	t.former = nil // release the memory: maps never shrink
	return batch
}

// endResumption removes r and erases its secrets. Called with mu held.
func (t *backupPeerTable) endResumption(r *resumption) {
	delete(t.resuming, r.Local)
	r.Erase()
	r.secret.Erase()
}

// resumeUnderEachKey initiates a handshake with a backup peer under each of the table's keys, because the engine does not
// know which file the device has loaded. The device answers one initiation, and ignores the rest.
func (e *Engine) resumeUnderEachKey(k Key, addr netip.AddrPort) {
	for _, id := range e.backupPeers.allIdentities() {
		if err := e.initiateBackupPeer(id.Identity, k, addr); err != nil {
			e.cfg.Log.Debug("resume backup peer", "to", addr, "error", err)
			return
		}
	}
}

func (e *Engine) initiateBackupPeer(id *noise.Identity, k Key, addr netip.AddrPort) error {
	t := e.backupPeers
	static := noise.NewRemote(k)
	to, err := e.parseEndpoint(addr)
	if err != nil {
		return err
	}
	r := &resumption{device: k, addr: addrPort(to)}
	if r.secret, err = t.secret(id, static); err != nil {
		return err
	}
	m, out, err := newInitiation(id, static, &r.secret, 0, stamp(e.initiationTime()))
	if err != nil {
		return err
	}
	t.mu.Lock()
	out.Local = t.freeIndex()
	out.created = e.now()
	r.outgoing = out
	t.resuming[out.Local] = r
	t.mu.Unlock()
	le.PutUint32(m[4:], out.Local)
	static.PutMAC1(m[:])
	return e.cfg.Bind.Send([][]byte{m[:]}, to)
}

// resumed returns the resumption that m claims to answer, and a copy of the resumption's handshake state. r is nil if
// there is no such resumption.
func (t *backupPeerTable) resumed(m []byte) (r *resumption, state outgoing) {
	if messageType(m) != typeResponse {
		return nil, state
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	r = t.resuming[le.Uint32(m[8:])]
	if r != nil {
		state = *r.outgoing
	}
	return r, state
}

// handleBackupPeerResponse completes a resumption. It confirms the keys with a keepalive, the only message that the
// engine ever sends under them.
func (e *Engine) handleBackupPeerResponse(d *handshakeMessage) {
	r, state := e.backupPeers.resumed(d.message())
	defer state.Erase()
	if r == nil || d.addr != r.addr {
		e.count.badHandshake.Add(1)
		return
	}
	defer e.refreshIfChanged(r.device, e.generation.Load())
	device, enrolled := e.cfg.Lookup(r.device)
	k, err := state.identity.Finish(state.Outgoing, &device.PresharedKey, d.message())
	if !enrolled || err != nil || !e.backupPeers.reopen(r, &k, e.now()) {
		e.count.badHandshake.Add(1)
		return
	}
	kp := newKeypair(nil, nil, &k, 0, true)
	defer kp.erase()
	keepalive, _ := kp.sealer.seal(make([]byte, keepaliveSize), 0)
	if err := e.cfg.Bind.Send([][]byte{keepalive}, d.from); err != nil {
		e.sendFailed(newEndpoint(d.from), err)
	}
}

// reopen completes a resumption and installs its keys. It returns false if the resumption has already ended, or if the
// device's own handshake finished first: unconfirmed keys must not replace confirmed keys.
func (t *backupPeerTable) reopen(r *resumption, k *noise.Keys, now time.Duration) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	h := t.byDevice.Get(r.device)
	if t.resuming[r.Local] != r || (h != nil && h.addr.IsValid()) {
		return false
	}
	if h == nil {
		h = &backupPeer{device: r.device, secret: r.secret, secretOf: r.identity}
	}
	t.endResumption(r)
	t.eraseKey(&h.current)
	h.current = backupPeerKey{key: k.Receive, from: r.addr, created: now, index: r.Local}
	h.heard = now
	h.lastInitiation = now - initiationInterval
	t.add(h, now)
	t.byIndex.Put(r.Local, h)
	t.report(h, r.addr)
	return true
}
