package epoch

import (
	"cmp"
	"crypto/ed25519"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"slices"

	"gatemesh/internal/gateway"
)

// MaxSize limits the encoding of a chain, in bytes. An epoch takes about 400 bytes, and a renewal 17 more for each member.
const MaxSize = 192 << 10

// Reasons for which a chain refuses an epoch.
var (
	ErrUnsigned      = errors.New("not signed with the cluster's signing key")
	ErrIssuerEvicted = errors.New("issued by an evicted gateway")
	ErrOtherCluster  = errors.New("does not descend from the cluster's first epoch")
	ErrFull          = errors.New("the cluster has had too many epochs")
)

type set map[ID]bool

// Chain is a set of epochs that contains the ancestors of each, and has one first epoch. Epochs that were issued concurrently are
// branches, and the next epoch joins the branches. A chain only grows, so no eviction is ever undone. A Chain is immutable. The zero
// Chain is empty, and accepts the first epoch of any cluster.
type Chain struct {
	all []*Epoch // ancestors before their descendants, in the same order everywhere
}

// Load reads what [Chain.Encode] wrote to the caller's own disk. It verifies no signature. The error wraps ErrMalformed.
func Load(b []byte) (c Chain, err error) {
	all, err := decode(b)
	for _, e := range all {
		if !c.link(e) {
			return Chain{}, fmt.Errorf("%w: a parent is missing", ErrMalformed)
		}
		c.all = append(c.all, e)
	}
	return c, err
}

// Encode returns the chain for Load and Merge; nil for an empty chain.
func (c Chain) Encode() []byte { return encode(c.all) }

// Newest encodes as many of the newest epochs as fit into limit bytes, for a receiver that has the older ones.
func (c Chain) Newest(limit int) []byte {
	const arrayHeader = 3
	first, size := len(c.all), arrayHeader
	for ; first > 0; first-- {
		if size += len(encode(c.all[first-1 : first])); size > limit {
			break
		}
	}
	return encode(c.all[first:])
}

// All returns the epochs, ancestors first. The caller must not modify the slice.
func (c Chain) All() []*Epoch { return c.all }

// IsZero reports whether the chain is empty.
func (c Chain) IsZero() bool { return len(c.all) == 0 }

// Hash is equal for chains with the same epochs.
func (c Chain) Hash() Hash {
	h := sha256.New()
	for _, e := range c.all {
		h.Write(e.ID[:])
	}
	return Hash(h.Sum(nil))
}

// Find returns an epoch, or nil.
func (c Chain) Find(id ID) *Epoch {
	if i := slices.IndexFunc(c.all, func(e *Epoch) bool { return e.ID == id }); i >= 0 {
		return c.all[i]
	}
	return nil
}

// latest returns the epochs with a property from which no other epoch with that property descends.
func (c Chain) latest(has func(*Epoch) bool) (found []*Epoch) {
	for _, e := range slices.Backward(c.all) {
		if has(e) && !slices.ContainsFunc(found, func(later *Epoch) bool { return later.past[e.ID] }) {
			found = append(found, e)
		}
	}
	return found
}

// Heads returns the parents for the next epoch.
func (c Chain) Heads() []ID { return IDs(c.latest(func(*Epoch) bool { return true })) }

// IDs returns the IDs of epochs, sorted.
func IDs(all []*Epoch) (ids []ID) {
	for _, e := range all {
		ids = append(ids, e.ID)
	}
	slices.SortFunc(ids, compareIDs)
	return ids
}

// Until returns the chain as it was when the given epochs were its heads. It returns false unless the chain has them all.
func (c Chain) Until(heads []ID) (Chain, bool) {
	past := set{}
	for _, id := range heads {
		head := c.Find(id)
		if head == nil {
			return Chain{}, false
		}
		past[id] = true
		maps.Copy(past, head.past)
	}
	return c.only(func(e *Epoch) bool { return past[e.ID] }), len(heads) > 0
}

// Renewals returns the renewals that are in force: one, or several that were issued concurrently.
func (c Chain) Renewals() []*Epoch { return c.latest(func(e *Epoch) bool { return e.Renews() }) }

// SigningEpochs returns the epochs whose Signers are in force. Each of them must authorize the next epoch.
func (c Chain) SigningEpochs() []*Epoch {
	return c.latest(func(e *Epoch) bool { return len(e.Signers) > 0 })
}

// OfflineKeys returns the keys of which one must sign the next epoch, or nil if the gateways hold the signing key.
func (c Chain) OfflineKeys() []Key {
	for _, e := range c.SigningEpochs() {
		if e.Offline {
			return e.Signers
		}
	}
	return nil
}

// Eviction returns the first epoch that evicts a gateway, or nil.
func (c Chain) Eviction(n gateway.ID) *Epoch {
	if i := slices.IndexFunc(c.all, func(e *Epoch) bool { return slices.Contains(e.Evicts, n) }); i >= 0 {
		return c.all[i]
	}
	return nil
}

// Disputed returns an epoch that a concurrent epoch does not authorize, unless a later epoch follows both; otherwise nil. Chains that
// had the concurrent epoch first ignore the disputed one. The next epoch would make them accept it, although it may be a thief's.
func (c Chain) Disputed() *Ignored {
	heads := c.latest(func(*Epoch) bool { return true })
	for _, e := range c.all {
		own := slices.DeleteFunc(slices.Clone(heads), func(h *Epoch) bool { return !h.Follows(e.ID) })
		if len(own) == len(heads) {
			continue
		}
		for _, other := range c.all {
			if slices.ContainsFunc(own, func(h *Epoch) bool { return h.Follows(other.ID) }) {
				continue
			}
			if err := (Chain{[]*Epoch{other}}).authorizes(e); err != nil {
				return &Ignored{e, err}
			}
		}
	}
	return nil
}

// WireGuardKeys returns the announced keys that no later epoch has replaced.
func (c Chain) WireGuardKeys() (keys []Key) {
	for _, e := range c.latest(func(e *Epoch) bool { return e.WireGuard != Key{} }) {
		keys = append(keys, e.WireGuard)
	}
	return keys
}

// link sets the ancestors of e, and reports whether the chain has the parents of e. Only an empty chain takes a first epoch.
func (c Chain) link(e *Epoch) bool {
	e.past = set{}
	for _, id := range e.Parents {
		parent := c.Find(id)
		if parent == nil {
			return false
		}
		e.past[id] = true
		maps.Copy(e.past, parent.past)
	}
	return len(e.Parents) > 0 || c.IsZero()
}

// only returns the chain of those epochs that a function selects. The selection must contain its own ancestors.
func (c Chain) only(selects func(*Epoch) bool) Chain {
	return Chain{slices.DeleteFunc(slices.Clone(c.all), func(e *Epoch) bool { return !selects(e) })}
}

// authorizes returns nil if e may begin after the epochs of c. Each signing epoch must agree. An offline signing epoch agrees only to a
// signature by one of its keys. A signing epoch whose key the gateways hold also agrees to any issuer that it lists: that issuer is
// entitled to the key, but may have been cut off before the key arrived.
func (c Chain) authorizes(e *Epoch) error {
	if c.Eviction(e.IssuerID()) != nil {
		return ErrIssuerEvicted
	}
	for _, a := range c.SigningEpochs() {
		if listed := !a.Offline && a.Lists(e.IssuerID()); !listed && !e.signedBy(a.Signers) {
			return ErrUnsigned
		}
	}
	return nil
}

// verify returns nil if the issuer has signed e, and if the ancestors of e authorize it. The chain must contain the ancestors.
func (c Chain) verify(e *Epoch) error {
	switch {
	case !e.valid() || len(e.signatures) > MaxSignatures:
		return ErrMalformed
	case !c.link(e):
		return ErrOtherCluster
	case !ed25519.Verify(e.Issuer[:], e.issuedMessage(), e.issued[:]):
		return ErrUnsigned
	}
	return c.only(func(o *Epoch) bool { return e.past[o.ID] }).authorizes(e)
}

// Ignored is an epoch that is valid on its own branch, but that another branch refuses. The gateways that accepted it are split off.
type Ignored struct {
	*Epoch
	Reason error // ErrIssuerEvicted or ErrUnsigned
}

// Merge returns the chain with the acceptable epochs of b, which is the result of Encode or Newest.
//
// An epoch is acceptable if its own ancestors authorize it, and if the chain with those ancestors authorizes it, too. So a chain
// ignores an issuer that it knows to be evicted, and a key that it knows to be replaced, from whichever epoch they branch off. An
// acceptable epoch brings its ancestors along, even ignored ones: that is how an administrator ends a split.
//
// On error the chain is unchanged. The error wraps ErrMalformed, ErrUnsigned, ErrIssuerEvicted, ErrOtherCluster or ErrFull. An honest
// gateway of the same cluster causes none of them, except ErrOtherCluster by sending too few ancestors.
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
	known, accepted := set{}, set{}
	for _, e := range c.all {
		known[e.ID] = true
	}
	both := Chain{slices.Clone(c.all)}
	for _, e := range received {
		if both.Find(e.ID) != nil {
			continue
		}
		if err := both.verify(e); err != nil {
			return c, nil, err
		}
		if err := both.only(func(o *Epoch) bool { return known[o.ID] || e.past[o.ID] }).authorizes(e); err != nil {
			ignored = append(ignored, Ignored{e, err})
		} else {
			accepted[e.ID] = true
			maps.Copy(accepted, e.past)
		}
		both.all = append(both.all, e)
	}
	ignored = slices.DeleteFunc(ignored, func(x Ignored) bool { return accepted[x.ID] })
	if len(accepted) == 0 {
		return c, ignored, nil
	}
	merged = both.only(func(e *Epoch) bool { return known[e.ID] || accepted[e.ID] })
	slices.SortFunc(merged.all, func(a, b *Epoch) int {
		return cmp.Or(cmp.Compare(len(a.past), len(b.past)), compareIDs(a.ID, b.ID))
	})
	if len(merged.Encode()) > MaxSize {
		return c, nil, ErrFull
	}
	return merged, ignored, nil
}

// Draft completes the proposal of the next epoch: the parents and, in a renewal under a key that the gateways hold, the next such key.
func (c Chain) Draft(t Proposal, secret Secret) Proposal {
	t.Parents = c.Heads()
	if t.Renews() && !t.Offline && c.OfflineKeys() == nil {
		t.Signers = []Key{KeyOf(secret.SigningKey())}
	}
	return t
}
