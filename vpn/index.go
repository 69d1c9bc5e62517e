package vpn

import (
	"crypto/rand"
	"errors"
	"sync"
	"sync/atomic"
)

// A receiver index is a table slot with twelve random bits above it, so the packet path finds a keypair with two loads and no
// lock. Slots are chosen at random too, so an index reveals nothing about the number of devices, and late packets do not hit the
// slot's next keypair.
//
//	31        20 19     10 9       0
//	│ random tag │  page  │  entry  │
//
// Imported keypairs have indices chosen by another gateway, so keypairs that share a slot are chained. If their whole indices
// collide, a message is tried under each keypair.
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
	made uint32     // number of pages added by grow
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

// remove removes a keypair if present. Its index stays reserved. A concurrent reader that has reached kp can still follow the
// rest of the chain.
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
