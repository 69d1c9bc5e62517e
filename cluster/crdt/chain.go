package crdt

import (
	"bytes"
	"fmt"
	"maps"
	"slices"
	"sync"

	"gatemesh/internal/epoch"
)

// Each epoch is stored under its ID, and MetaEpochs names the heads. So a new epoch writes only itself. A long chain is
// stored in several transactions, of which the last names the new heads. Until then, and after a crash, nothing refers
// to the new epochs.

// storedEpochs is the value of MetaEpochs in CBOR.
type storedEpochs struct {
	Secrets  []epoch.Secret `cbor:"2,keyasint,omitempty"`
	Partial  bool           `cbor:"3,keyasint,omitempty"`
	Heads    []byte         `cbor:"4,keyasint"` // their IDs, concatenated
	Checksum epoch.Hash     `cbor:"5,keyasint"` // of the chain
}

func epochKey(id epoch.ID) []byte { return KeyAt(AtEpoch, id[:]) }

// ReadEpochs returns the epochs of one state of the store.
func ReadEpochs(r Reader) (e Epochs, err error) {
	b, err := r.Get(MetaEpochs)
	if err != nil || b == nil {
		return e, err
	}
	var stored storedEpochs
	if err = Decoder.Unmarshal(b, &stored); err == nil {
		e.Chain, err = stored.chain(r)
	}
	if err != nil {
		return e, fmt.Errorf("read epochs: %w", err)
	}
	e.secrets = stored.Secrets
	e.partial = stored.Partial
	return e, nil
}

// EpochsAfter returns the epochs after a commit that has written MetaEpochs. It may be called only by
// [Schema.Committed].
func (s *Store) EpochsAfter(commit Overlay) (Epochs, error) {
	r, err := s.begin()
	if err != nil {
		return Epochs{}, err
	}
	defer r.Close()
	return ReadEpochs(layered{over: commit, below: Snapshot{r}})
}

func (stored *storedEpochs) chain(r Reader) (epoch.Chain, error) {
	if chain, ok := recentChains.get(stored.Checksum); ok {
		return chain, nil
	}
	if len(stored.Heads)%len(epoch.ID{}) != 0 {
		return epoch.Chain{}, epoch.ErrMalformed
	}
	var heads []epoch.ID
	for id := range slices.Chunk(stored.Heads, len(epoch.ID{})) {
		heads = append(heads, epoch.ID(id))
	}
	chain, err := epoch.LoadFrom(heads, func(id epoch.ID) ([]byte, error) { return r.Get(epochKey(id)) })
	if err == nil {
		recentChains.put(stored.Checksum, chain)
	}
	return chain, err
}

// storeEpochs writes the epochs. The chain of e contains that of was.
func (t *Tx) storeEpochs(was, e Epochs) error {
	for _, added := range e.Chain.Without(was.Chain) {
		b, err := t.Get(epochKey(added.ID))
		if err != nil {
			return err
		}
		if !bytes.Equal(b, added.Record()) { // see storeAhead
			t.SetKey(epochKey(added.ID), added.Record())
		}
	}
	stored := storedEpochs{Secrets: e.secrets, Partial: e.partial, Checksum: e.Chain.Checksum()}
	for _, id := range e.Chain.Heads() {
		stored.Heads = append(stored.Heads, id[:]...)
	}
	t.SetKey(MetaEpochs, must(Encoder.Marshal(stored)))
	recentChains.put(stored.Checksum, e.Chain)
	return nil
}

// epochBatch is the number of epochs that storeAhead tries to write in one transaction.
const epochBatch = 256

// storeAhead writes epochs that are about to become part of the chain, if they are too many for one transaction.
func (s *Store) storeAhead(added []*epoch.Epoch) error {
	size := 0
	for _, e := range added {
		size += len(e.Record())
	}
	if size <= MaxPart {
		return nil
	}
	return inBatches(s, added, epochBatch, func(t *Tx, e *epoch.Epoch) error {
		current, err := ReadEpochs(t)
		if err == nil && current.Chain.Find(e.ID) == nil {
			t.SetKey(epochKey(e.ID), e.Record())
		}
		return err
	})
}

// recentChains saves decoding the chain for each read. A chain is public and immutable, so stores can share it.
var recentChains chainCache

// chainCache holds the chains that were last stored or decoded, by their checksums.
type chainCache struct {
	mu      sync.Mutex // guards the fields below
	entries [8]cachedChain
	next    int // the entry to replace
}

type cachedChain struct {
	checksum epoch.Hash
	chain    epoch.Chain
}

func (c *chainCache) get(checksum epoch.Hash) (epoch.Chain, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for i := range c.entries {
		if c.entries[i].checksum == checksum {
			return c.entries[i].chain, true
		}
	}
	return epoch.Chain{}, false
}

func (c *chainCache) put(checksum epoch.Hash, chain epoch.Chain) {
	if _, ok := c.get(checksum); ok {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.entries[c.next] = cachedChain{checksum, chain}
	c.next = (c.next + 1) % len(c.entries)
}

// The epochs of a delta are merged together, because an epoch that a chain ignores may be brought along by a later one.
// If they do not fit into one part, they are cut into pages. Each page is a part with the index 0, and only the last
// has any effect.

const (
	secretsSize = 4 << 10 // bytes that the secrets and the other fields of a page take at most
	minPage     = 1 << 10 // bytes
	maxChains   = 4       // deltas whose pages are collected at once
)

// sendEpochs sends the first part of a delta, in pages.
func (p *packer) sendEpochs(all wireEpochs) error {
	size := max(p.limit-secretsSize, minPage)
	offset := 0
	for ; len(all.Chain)-offset > size; offset += size {
		page := &wireEpochs{Chain: all.Chain[offset:][:size], Offset: uint64(offset), More: true}
		if err := p.send(wirePart{Epochs: page}); err != nil {
			return err
		}
		p.index = 0
	}
	all.Chain = all.Chain[offset:]
	all.Offset = uint64(offset)
	return p.send(wirePart{Epochs: &all})
}

// incomingChains collects the pages of incoming deltas.
type incomingChains struct {
	mu      sync.Mutex // guards byDelta
	byDelta map[uint64]*incomingChain
}

type incomingChain struct {
	pages   []byte
	refused int // other deltas turned away since the last page; see basePatience
}

// add collects a page. With the last page it returns the epochs of all pages, or nil if a page is missing.
func (in *incomingChains) add(delta uint64, page *wireEpochs) *wireEpochs {
	if page.Offset == 0 && !page.More {
		return page
	}
	in.mu.Lock()
	defer in.mu.Unlock()
	if page.Offset == 0 && in.byDelta[delta] == nil {
		in.begin(delta)
	}
	c := in.byDelta[delta]
	if c == nil || page.Offset < uint64(len(c.pages)) {
		return nil
	}
	if page.Offset > uint64(len(c.pages)) || len(c.pages)+len(page.Chain) > epoch.MaxSize {
		delete(in.byDelta, delta)
		return nil
	}
	c.pages = append(c.pages, page.Chain...)
	c.refused = 0
	if page.More {
		return nil
	}
	delete(in.byDelta, delta)
	return &wireEpochs{Chain: c.pages, Secrets: page.Secrets}
}

// begin starts to collect a delta, unless enough others are under way. The caller holds in.mu.
func (in *incomingChains) begin(delta uint64) {
	if in.byDelta == nil {
		in.byDelta = map[uint64]*incomingChain{}
	}
	if len(in.byDelta) == maxChains {
		maps.DeleteFunc(in.byDelta, func(_ uint64, c *incomingChain) bool {
			c.refused++
			return c.refused > basePatience
		})
	}
	if len(in.byDelta) < maxChains {
		in.byDelta[delta] = &incomingChain{}
	}
}
