package vpn

import (
	"slices"
	"sync"
	"time"
)

const (
	maxImportedSessions = 1 << 17
	maxKeyRecords       = 4 * maxImportedSessions // imports are refused above this number
	keyRecordLifetime   = 200 * time.Second       // from the creation of the keys: 20 s more than they are valid
	maxTransit          = time.Second             // from Export to Import; the importer underestimates the keys' age by this time
)

// importedSessions keeps imported sessions until they are taken over. It also records which counters were used for every
// imported or exported key, so that no counter is ever reused.
//
//	Import ─► stored ─┬─ TakeOver ─► in use
//	                  ├─ newer import of the device ─► erased
//	                  └─ 180 s, Refresh, Close ─► erased
type importedSessions struct {
	mu            sync.Mutex // guards the fields below and what records points to
	byDevice      map[Key]*importedSession
	records       map[keyID]*keyRecord
	sessionExpiry priorityQueue[*importedSession]
	recordExpiry  priorityQueue[*keyRecord]
	unreported    []*keypair    // exported keypairs whose successor needs a new minimum counter
	pruned        time.Duration // when expired keypairs were last removed from unreported
	closed        bool
}

// importedSession is an import that was not taken over yet. Its keys are erased when it is removed.
type importedSession struct {
	exportedSession
	identity *clusterIdentity
	created  [maxExportedPairs]time.Duration // since start
	deadline
}

// keyRecord tracks the counters of a key that was exported or imported.
type keyRecord struct {
	id         keyID
	limit      uint64   // above all counters that this gateway was allowed to use
	minCounter uint64   // the greatest minimum that another gateway has reported
	inUse      *keypair // the local keypair with this key; nil: none
	deadline
}

// expire erases the expired keypairs, oldest (last) first, and sets the deadline for the next expiry.
func (h *importedSession) expire(now time.Duration) {
	n := h.n
	for n > 0 && now-h.created[n-1] >= RejectAfterTime {
		n--
	}
	h.truncate(n)
}

// truncate erases all keypairs but the first n and sets the deadline for the rest.
func (h *importedSession) truncate(n int) {
	for ; h.n > n; h.n-- {
		clear(h.pairs[h.n-1].send[:])
		clear(h.pairs[h.n-1].receive[:])
	}
	if n > 0 {
		h.at = h.created[n-1] + RejectAfterTime
	}
}

// supersedes reports whether h is newer than other, that is, other was exported earlier by the same gateway or by an earlier
// owner.
func (h *importedSession) supersedes(other *importedSession) bool {
	if h.from == other.from {
		return h.number >= other.number
	}
	return h.created[0] > other.created[0]+maxTransit
}

func newImportedSessions() *importedSessions {
	return &importedSessions{byDevice: make(map[Key]*importedSession), records: make(map[keyID]*keyRecord)}
}

// put stores an import, replacing the device's earlier import. If the counters of the previous keypair may overlap an earlier
// import, which happens if earlier owners had that keypair too, only the current keypair is kept. next is when to call expire.
func (m *importedSessions) put(h *importedSession) (next time.Duration, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if h.identity.retired.Load() {
		return 0, errClusterKey
	}
	old := m.byDevice[h.device]
	if old != nil && old.supersedes(h) {
		return 0, errReplaced
	}
	if m.closed || old == nil && len(m.byDevice) >= maxImportedSessions || len(m.records)+h.n > maxKeyRecords {
		return 0, errFull
	}
	if m.overlaps(&h.pairs[0]) {
		return 0, errOverlap
	}
	if h.n > 1 && m.overlaps(&h.pairs[1]) {
		h.truncate(1)
	}
	for i := range h.pairs[:h.n] {
		p := &h.pairs[i]
		k := m.record(p.id, h.created[i])
		k.limit, k.minCounter = p.counters.end(), max(k.minCounter, p.minCounter)
	}
	if old != nil {
		m.erase(old)
	}
	m.byDevice[h.device] = h
	m.sessionExpiry.push(h)
	return m.nextExpiry(), nil
}

// overlaps reports whether some of a keypair's counters may have been stored here before. Called with mu held.
func (m *importedSessions) overlaps(p *exportedKeypair) bool {
	k := m.records[p.id]
	return k != nil && p.counters.first < k.limit
}

// record returns the record of a key with the given creation time, adding it if necessary. Called with mu held.
func (m *importedSessions) record(id keyID, created time.Duration) *keyRecord {
	k := m.records[id]
	if k == nil {
		k = &keyRecord{id: id, deadline: deadline{at: created + keyRecordLifetime}}
		m.records[id] = k
		m.recordExpiry.push(k)
	} else if at := created + keyRecordLifetime; at > k.at {
		k.at = at
		m.recordExpiry.fix(k)
	}
	return k
}

// erase removes an import and its keys. Called with mu held.
func (m *importedSessions) erase(h *importedSession) {
	delete(m.byDevice, h.device)
	m.sessionExpiry.remove(h)
	h.erase()
}

// take removes and returns a device's import, updated with the latest minimum counters, or nil. The caller must erase it.
func (m *importedSessions) take(device Key) *importedSession {
	m.mu.Lock()
	defer m.mu.Unlock()
	h := m.byDevice[device]
	if h == nil {
		return nil
	}
	delete(m.byDevice, device)
	m.sessionExpiry.remove(h)
	for i := range h.pairs[:h.n] {
		if k := m.records[h.pairs[i].id]; k != nil {
			h.pairs[i].minCounter = max(h.pairs[i].minCounter, k.minCounter)
		}
	}
	return h
}

// drop erases the import of a device, if there is one.
func (m *importedSessions) drop(device Key) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if h := m.byDevice[device]; h != nil {
		m.erase(h)
	}
}

func (m *importedSessions) has(device Key) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.byDevice[device] != nil
}

// devices returns the devices that have an import.
func (m *importedSessions) devices() []Key {
	m.mu.Lock()
	defer m.mu.Unlock()
	devices := make([]Key, 0, len(m.byDevice))
	for k := range m.byDevice {
		devices = append(devices, k)
	}
	return devices
}

// trackKeypair notes that kp, whose keys have that ID, was exported or imported and is used here. Called with its
// peer's mu held.
func (m *importedSessions) trackKeypair(kp *keypair, id keyID) {
	m.mu.Lock()
	defer m.mu.Unlock()
	k := m.record(id, kp.created)
	k.limit, k.inUse = max(k.limit, kp.sealer.limit.Load()), kp
	kp.opener.raiseMinCounter(k.minCounter)
}

// untrackKeypair notes that kp is not used any more.
func (m *importedSessions) untrackKeypair(kp *keypair) {
	s := kp.lastExport.Load()
	if s == nil {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if k := m.records[s.id]; k != nil && k.inUse == kp {
		k.inUse = nil
	}
}

// expire removes what is due and returns when to call it again; 0: nothing is stored.
func (m *importedSessions) expire(now time.Duration) (next time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for len(m.sessionExpiry) > 0 && m.sessionExpiry[0].at <= now {
		h := m.sessionExpiry[0]
		if h.expire(now); h.n == 0 {
			m.erase(h)
			continue
		}
		m.sessionExpiry.fix(h)
	}
	for len(m.recordExpiry) > 0 && m.recordExpiry[0].at <= now {
		k := m.recordExpiry.pop()
		delete(m.records, k.id)
	}
	if now-m.pruned >= keyRecordLifetime-RejectAfterTime { // often enough to run before the last records expire
		m.pruned = now
		m.unreported = slices.DeleteFunc(m.unreported, func(kp *keypair) bool { return kp.expired(now) })
	}
	return m.nextExpiry()
}

// nextExpiry is the first deadline; 0: there is none. Called with mu held.
func (m *importedSessions) nextExpiry() (at time.Duration) {
	if len(m.sessionExpiry) > 0 {
		at = m.sessionExpiry[0].at
	}
	if len(m.recordExpiry) > 0 {
		at = earliest(at, m.recordExpiry[0].at)
	}
	return at
}

// clear erases everything and refuses further imports.
func (m *importedSessions) clear() {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, h := range m.byDevice {
		h.erase()
	}
	clear(m.byDevice)
	m.closed = true
	m.sessionExpiry, m.unreported = nil, nil
}

// deadline is the expiry time and heap position of an entry in importedSessions.
type deadline struct {
	at    time.Duration // since start
	index int
}

func (d *deadline) position() *int { return &d.index }

func (s *importedSession) before(other *importedSession) bool { return s.at < other.at }
func (r *keyRecord) before(other *keyRecord) bool             { return r.at < other.at }
