package epoch

import (
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"sync"

	"gatemesh/internal/gateway"
)

// Limits of a chain. They stop a thief or a runaway script; a renewal a day reaches them after decades.
const (
	MaxEpochs = 20_000
	// MaxSize limits the encoding, in bytes. An epoch takes about 330 bytes, and a renewal 100 more, and 17 for each
	// member.
	MaxSize = 16 << 20
)

// Reasons for which a chain refuses an epoch.
var (
	ErrUnsigned      = errors.New("not signed with the cluster's signing key")
	ErrIssuerEvicted = errors.New("issued by an evicted gateway")
	ErrOtherCluster  = errors.New("does not descend from the cluster's first epoch")
	ErrMissingParent = errors.New("descends from an unknown epoch")
	ErrFull          = errors.New("the cluster has had too many epochs")
)

// Chain is a set of epochs that contains the ancestors of each, and has one first epoch. Epochs that were issued
// concurrently are branches, and the next epoch joins the branches. A chain only grows, so no eviction is ever undone.
// A Chain is immutable. The zero Chain is empty, and accepts the first epoch of any cluster.
//
// What is often asked is computed when the chain is made, so most methods take the same time however long the chain is.
type Chain struct {
	graph graph
	all   []*Epoch // ancestors before their descendants, in the same order everywhere

	// The latest epochs of each sort, in the reverse order of all.
	heads, renewals, signing, wireGuard []*Epoch

	evictions      map[gateway.ID]*Epoch
	renewalCount   int
	size           int // of the encoding
	hash, checksum Hash
	disputed       func() *Ignored
}

// newChain returns the chain of a graph, which must not change afterwards.
func newChain(g *graph) Chain {
	if len(g.vertices) == 0 {
		return Chain{}
	}
	c := Chain{graph: *g, all: make([]*Epoch, 0, len(g.vertices)), evictions: map[gateway.ID]*Epoch{}}
	order := func(a, b vertex) int {
		if by := cmp.Compare(a.past.len(), b.past.len()); by != 0 {
			return by
		}
		return compareIDs(a.ID, b.ID)
	}
	hash := sha256.New()
	checksum := sha256.New()
	for _, n := range slices.SortedFunc(slices.Values(g.vertices), order) {
		c.all = append(c.all, n.Epoch)
		c.size += len(n.encoded)
		hash.Write(n.ID[:])
		checksum.Write(n.checksum[:])
		for _, evicted := range n.Evicts {
			c.evictions[evicted] = cmp.Or(c.evictions[evicted], n.Epoch)
		}
	}
	latest := func(candidates []int) []*Epoch {
		found := g.latest(candidates, below(len(g.vertices)))
		slices.SortFunc(found, func(a, b *Epoch) int { return order(g.vertices[g.at[b.ID]], g.vertices[g.at[a.ID]]) })
		return found
	}
	renewals := g.where((*Epoch).Renews)
	c.heads = latest(g.where(func(*Epoch) bool { return true }))
	c.renewals = latest(renewals)
	c.signing = latest(g.signing)
	c.wireGuard = latest(g.where(func(e *Epoch) bool { return e.WireGuard != Key{} }))
	c.renewalCount = len(renewals)
	c.hash = Hash(hash.Sum(nil))
	c.checksum = Hash(checksum.Sum(nil))
	c.disputed = sync.OnceValue(c.findDisputed)
	return c
}

// Load reads what [Chain.Encode] wrote. It verifies no signature. The error wraps ErrMalformed.
func Load(b []byte) (Chain, error) {
	all, err := decode(b)
	if err != nil {
		return Chain{}, err
	}
	return link(all)
}

// LoadFrom reads a chain whose epochs are stored one by one on the caller's own disk. The function read returns
// [Epoch.Record] of the epoch with an ID. LoadFrom verifies no signature. The error is that of read, or wraps
// ErrMalformed.
func LoadFrom(heads []ID, read func(ID) ([]byte, error)) (Chain, error) {
	var all []*Epoch
	seen := map[ID]bool{}
	var visit func(ids []ID) error
	visit = func(ids []ID) error {
		for _, id := range ids {
			if seen[id] {
				continue
			}
			seen[id] = true
			b, err := read(id)
			if err != nil {
				return err
			}
			one, err := decode(b)
			if err != nil || len(one) != 1 || one[0].ID != id {
				return fmt.Errorf("%w: epoch %s is missing or damaged", ErrMalformed, id)
			}
			if err := visit(one[0].Parents); err != nil {
				return err
			}
			all = append(all, one[0])
		}
		return nil
	}
	if err := visit(heads); err != nil {
		return Chain{}, err
	}
	return link(all)
}

// link returns the chain of epochs that are sorted ancestors first.
func link(all []*Epoch) (Chain, error) {
	g := new(graph).clone()
	for _, e := range all {
		ancestors, err := g.ancestors(e)
		if _, repeated := g.at[e.ID]; err != nil || repeated {
			return Chain{}, fmt.Errorf("%w: epoch %s is out of place", ErrMalformed, e.ID)
		}
		g.add(e, ancestors)
	}
	return newChain(g), nil
}

// Encode returns the chain for Load and Merge; nil for an empty chain. An epoch that follows all others only appends to
// the encoding.
func (c Chain) Encode() []byte { return encode(c.all) }

// All returns the epochs, ancestors first. The caller must not modify the slice.
func (c Chain) All() []*Epoch { return c.all }

// IsZero reports whether the chain is empty.
func (c Chain) IsZero() bool { return len(c.all) == 0 }

// Hash is equal for chains with the same epochs.
func (c Chain) Hash() Hash { return c.hash }

// Checksum is equal for chains with the same encoding. Unlike Hash, it covers the metadata and the signatures.
func (c Chain) Checksum() Hash { return c.checksum }

// PercentFull returns how near the chain is to MaxEpochs or MaxSize, from 0 to 100.
func (c Chain) PercentFull() int { return max(100*len(c.all)/MaxEpochs, 100*c.size/MaxSize) }

// Find returns an epoch, or nil.
func (c Chain) Find(id ID) *Epoch {
	if i, ok := c.graph.at[id]; ok {
		return c.graph.vertices[i].Epoch
	}
	return nil
}

// Follows reports whether the chain has both epochs, and later is earlier or descends from it.
func (c Chain) Follows(later, earlier *Epoch) bool {
	i, hasLater := c.graph.at[later.ID]
	j, hasEarlier := c.graph.at[earlier.ID]
	return hasLater && hasEarlier && c.graph.vertices[i].past.has(j)
}

// Without returns the epochs that another chain lacks, ancestors first.
func (c Chain) Without(other Chain) []*Epoch {
	if c.hash == other.hash {
		return nil
	}
	return slices.DeleteFunc(slices.Clone(c.all), func(e *Epoch) bool { return other.Find(e.ID) != nil })
}

// Heads returns the parents for the next epoch.
func (c Chain) Heads() []ID { return IDs(c.heads) }

// IDs returns the IDs of epochs, sorted.
func IDs(all []*Epoch) (ids []ID) {
	for _, e := range all {
		ids = append(ids, e.ID)
	}
	slices.SortFunc(ids, compareIDs)
	return ids
}

// Until returns the chain as it was when the given epochs were its heads. It returns false unless the chain has them
// all.
func (c Chain) Until(heads []ID) (Chain, bool) {
	past, ok := c.graph.pastOf(heads)
	if !ok || len(heads) == 0 {
		return Chain{}, false
	}
	return newChain(c.graph.only(past)), true
}

// Renewals returns the renewals that are in force: one, or several that were issued concurrently.
func (c Chain) Renewals() []*Epoch { return slices.Clone(c.renewals) }

// RenewalCount returns the number of all renewals, the first epoch included.
func (c Chain) RenewalCount() int { return c.renewalCount }

// SigningEpochs returns the epochs whose Signers are in force. Each of them must authorize the next epoch.
func (c Chain) SigningEpochs() []*Epoch { return slices.Clone(c.signing) }

// OfflineKeys returns the keys of which one must sign the next epoch, or nil if the gateways hold the signing key.
func (c Chain) OfflineKeys() []Key {
	for _, e := range c.signing {
		if e.Offline {
			return e.Signers
		}
	}
	return nil
}

// Eviction returns the first epoch that evicts a gateway, or nil.
func (c Chain) Eviction(n gateway.ID) *Epoch { return c.evictions[n] }

// Evictions returns the result of Eviction for each evicted gateway. The caller must not modify the map.
func (c Chain) Evictions() map[gateway.ID]*Epoch { return c.evictions }

// Disputed returns an epoch that a concurrent epoch does not authorize, unless a later epoch follows both; otherwise
// nil. Chains that had the concurrent epoch first ignore the disputed one. The next epoch would make them accept it,
// although it may be a thief's.
func (c Chain) Disputed() *Ignored {
	if len(c.heads) < 2 {
		return nil
	}
	return c.disputed()
}

func (c Chain) findDisputed() *Ignored {
	g := &c.graph
	var heads []set
	for _, h := range c.heads {
		heads = append(heads, g.vertices[g.at[h.ID]].past)
	}
	unsettled := slices.DeleteFunc(slices.Clone(c.all), func(e *Epoch) bool {
		i := g.at[e.ID]
		return !slices.ContainsFunc(heads, func(past set) bool { return !past.has(i) })
	})
	for _, e := range unsettled {
		var own set // the epochs that share a head with e
		i := g.at[e.ID]
		issuer := e.IssuerID()
		for _, past := range heads {
			if past.has(i) {
				own = own.union(past)
			}
		}
		for _, other := range unsettled {
			switch {
			case own.has(g.at[other.ID]):
			case slices.Contains(other.Evicts, issuer):
				return &Ignored{e, ErrIssuerEvicted}
			case len(other.Signers) > 0 && !other.agreesTo(e):
				return &Ignored{e, ErrUnsigned}
			}
		}
	}
	return nil
}

// WireGuardKeys returns the announced keys that no later epoch has replaced.
func (c Chain) WireGuardKeys() (keys []Key) {
	for _, e := range c.wireGuard {
		keys = append(keys, e.WireGuard)
	}
	return keys
}

// Announces reports whether any epoch has announced a WireGuard key.
func (c Chain) Announces(k Key) bool {
	return slices.ContainsFunc(c.all, func(e *Epoch) bool { return e.WireGuard == k })
}

// agreesTo reports whether a signing epoch lets the next epoch begin. An offline signing epoch agrees only to a
// signature by one of its keys. A signing epoch whose key the gateways hold also agrees to any issuer that it lists:
// that issuer is entitled to the key, but may have been cut off before the key arrived.
func (e *Epoch) agreesTo(next *Epoch) bool {
	return next.signedBy(e.Signers) || (!e.Offline && e.Lists(next.IssuerID()))
}

// Ignored is an epoch that is valid on its own branch, but that another branch refuses. The gateways that accepted it
// are split off.
type Ignored struct {
	*Epoch
	Reason error // ErrIssuerEvicted or ErrUnsigned
}

// Merge returns the chain with the acceptable epochs of b, which is the result of Encode or Missing.
//
// An epoch is acceptable if its own ancestors authorize it, and if the chain with those ancestors authorizes it, too.
// So a chain ignores an issuer that it knows to be evicted, and a key that it knows to be replaced, from whichever
// epoch they branch off. An acceptable epoch brings its ancestors along, even ignored ones: that is how an
// administrator ends a split.
//
// On error the chain is unchanged. The error wraps ErrMalformed, ErrUnsigned, ErrIssuerEvicted, ErrOtherCluster,
// ErrMissingParent or ErrFull. An honest gateway of the same cluster causes none of them, except ErrMissingParent if it
// has an outdated Locator.
func (c Chain) Merge(b []byte) (merged Chain, ignored []Ignored, err error) {
	received, err := decode(b)
	if err != nil {
		return c, nil, err
	}
	return c.merge(received)
}

// Append returns the chain with an epoch that the caller has issued. The errors are those of Merge.
func (c Chain) Append(e *Epoch) (Chain, error) {
	merged, ignored, err := c.merge([]*Epoch{e})
	if len(ignored) > 0 {
		return c, ignored[0].Reason
	}
	return merged, err
}

func (c Chain) merge(received []*Epoch) (merged Chain, ignored []Ignored, err error) {
	if !slices.ContainsFunc(received, func(e *Epoch) bool { return c.Find(e.ID) == nil }) {
		return c, nil, nil
	}
	m := merger{
		chain:    c,
		both:     c.graph.clone(),
		evicting: map[gateway.ID][]int{},
	}
	accepted := below(len(c.all))
	for _, e := range received {
		if _, ok := m.both.at[e.ID]; ok {
			continue
		}
		ancestors, err := m.verify(e)
		if err != nil {
			return c, nil, err
		}
		refusal := m.refusal(e, ancestors)
		if n := m.add(e, ancestors); refusal == nil {
			accepted = accepted.union(n.past)
		} else {
			ignored = append(ignored, Ignored{e, refusal})
		}
	}
	ignored = slices.DeleteFunc(ignored, func(x Ignored) bool { return accepted.has(m.both.at[x.ID]) })
	if accepted.len() == len(c.all) {
		return c, ignored, nil
	}
	merged = newChain(m.both.only(accepted))
	if len(merged.all) > MaxEpochs || merged.size > MaxSize {
		return c, nil, ErrFull
	}
	return merged, ignored, nil
}

// merger is the state of a merge.
type merger struct {
	chain Chain
	// the epochs of the chain, and then the received epochs that are valid on their own branch
	both     *graph
	evicting map[gateway.ID][]int // the positions of the received epochs that evict a gateway
}

func (m *merger) add(e *Epoch, ancestors set) vertex {
	for _, n := range e.Evicts {
		m.evicting[n] = append(m.evicting[n], len(m.both.vertices))
	}
	return m.both.add(e, ancestors)
}

// verify returns an error unless the signatures of e are valid, and the ancestors of e authorize it: none of them
// evicts the issuer, and each of their signing epochs agrees. It returns the ancestors.
func (m *merger) verify(e *Epoch) (ancestors set, err error) {
	if !e.valid() || len(e.signatures) > MaxSignatures {
		return set{}, ErrMalformed
	}
	if ancestors, err = m.both.ancestors(e); err != nil {
		return set{}, err
	}
	if !e.verifySignatures() {
		return set{}, ErrUnsigned
	}
	issuer := e.IssuerID()
	evicting := m.evicting[issuer]
	if m.chain.Eviction(issuer) != nil {
		evicting = m.both.where(func(o *Epoch) bool { return slices.Contains(o.Evicts, issuer) })
	}
	if slices.ContainsFunc(evicting, ancestors.has) {
		return set{}, ErrIssuerEvicted
	}
	if !m.agree(ancestors, e) {
		return set{}, ErrUnsigned
	}
	return ancestors, nil
}

// refusal returns nil if the chain together with the ancestors of e authorizes e.
func (m *merger) refusal(e *Epoch, ancestors set) error {
	if m.chain.Eviction(e.IssuerID()) != nil {
		return ErrIssuerEvicted
	}
	if !m.agree(ancestors.union(below(len(m.chain.all))), e) {
		return ErrUnsigned
	}
	return nil
}

// agree reports whether all signing epochs of a set agree to an epoch.
func (m *merger) agree(within set, e *Epoch) bool {
	return !slices.ContainsFunc(m.both.latest(m.both.signing, within), func(a *Epoch) bool { return !a.agreesTo(e) })
}

// Draft completes the proposal of the next epoch: the parents and, in a renewal under a key that the gateways hold, the
// next such key.
func (c Chain) Draft(t Proposal, secret Secret) Proposal {
	t.Parents = c.Heads()
	if t.Renews() && !t.Offline && c.OfflineKeys() == nil {
		t.Signers = []Key{KeyOf(secret.SigningKey())}
	}
	return t
}
