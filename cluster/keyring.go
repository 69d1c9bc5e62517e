package cluster

import (
	"bytes"
	"cmp"
	"slices"
	"time"
)

// KeyKind is the purpose of a key that all gateways share.
type KeyKind string

// Kinds of shared keys.
const (
	GossipKey KeyKind = "gossip"  // encrypts gossip
	JoinKey   KeyKind = "cluster" // proves that a new gateway may join
)

// KeyKinds lists the kinds whose rotation completes automatically, which excludes [WireGuardKey].
var KeyKinds = []KeyKind{GossipKey, JoinKey}

// SharedKey is a valid key that all gateways share.
type SharedKey struct {
	ID         KeyID
	Kind       KeyKind
	Secret     [32]byte
	Generation uint64 // 0 for a cluster's first key; above all generations that the creator knew
	Made       time.Time
	By         GatewayID
	// Urgent says that an older key has leaked: its removal does not wait for absent members.
	Urgent  bool
	Skipped []GatewayID // members that the removal of older keys does not wait for, sorted
	// Safe says that the key's creator knew all current evictions, so no evicted gateway has the key.
	Safe bool

	knownEvictions []byte // hash of the evictions that its creator knew
	suspect        bool   // created by an evicted or suspended gateway
}

// newer reports whether k takes precedence over o, a key of the same kind. Safe keys come first. The ID breaks ties between keys
// created during a partition.
func (k *SharedKey) newer(o *SharedKey) bool {
	if k.Safe != o.Safe {
		return k.Safe
	}
	if k.suspect != o.suspect {
		return o.suspect
	}
	return cmp.Or(cmp.Compare(k.Generation, o.Generation), bytes.Compare(k.ID[:], o.ID[:])) > 0
}

// KeyStatus is what a member reports about its keys of one kind.
type KeyStatus struct {
	Accepts []KeyID // sorted
	Uses    KeyID   // key that it encrypts with; zero: not reported
}

// Keyring is the shared keys and what each member reports about them.
type Keyring struct {
	Keys      []SharedKey       // valid keys, newest first
	Former    map[KeyID]KeyKind // keys that are no longer valid
	Undeleted []SharedKey       // former keys whose secrets are not deleted yet
	Status    map[GatewayID]map[KeyKind]KeyStatus
}

// Of returns the keys of a kind, newest first.
func (r *Keyring) Of(kind KeyKind) []SharedKey {
	return filter(r.Keys, func(k SharedKey) bool { return k.Kind == kind })
}

// HasSafeKey reports whether there is a safe key of a kind.
func (r *Keyring) HasSafeKey(kind KeyKind) bool {
	return slices.ContainsFunc(r.Keys, func(k SharedKey) bool { return k.Kind == kind && k.Safe })
}

// UnsafeKinds returns the kinds without a safe key. It returns nil before the cluster has its first keys.
func (r *Keyring) UnsafeKinds() (kinds []KeyKind) {
	if len(r.Keys)+len(r.Former) == 0 {
		return nil
	}
	for _, kind := range KeyKinds {
		if !r.HasSafeKey(kind) {
			kinds = append(kinds, kind)
		}
	}
	return kinds
}

// Rotated reports whether a key was ever replaced, or is being replaced. Before that, members report nothing.
func (r *Keyring) Rotated() bool {
	return len(r.Former) > 0 || slices.ContainsFunc(r.Keys, func(k SharedKey) bool { return k.Generation > 0 })
}

// RotationStep is what a member does next about the keys of one kind. Several members may take the same step, and
// repeat it.
//
//	install ── all present members accept it ──► use ── all use it, or a newer one ──► remove older keys
type RotationStep struct {
	Accept   []SharedKey // accept these, newest first
	Use      KeyID       // encrypt with this one
	Remove   []KeyID     // remove these, after reporting that it uses a newer one
	WaitsFor []GatewayID // members that the removal of the oldest key waits for, sorted; nil if there is one key
}

// NextRotationStep returns the next step for self. members lists all admitted gateways, and present reports whether self is
// connected to one. Members with the same data reach the same result, so no leader is needed. Absent members take no part: they
// get the valid keys when they return, over links that do not depend on these keys.
func NextRotationStep(r *Keyring, kind KeyKind, self GatewayID, members []GatewayID, present func(GatewayID) bool) RotationStep {
	t := RotationStep{Accept: r.Of(kind)}
	if len(t.Accept) == 0 {
		return t
	}
	oldest := len(t.Accept) - 1
	using := oldest
	for i, k := range t.Accept {
		if k.ID == r.Status[self][kind].Uses || i < oldest && r.installed(&k, self, members, present) {
			using = i
			break
		}
	}
	t.Use = t.Accept[using].ID
	for i := using + 1; i < len(t.Accept); i++ {
		waits := r.waitingFor(t.Accept, i, members, present)
		if len(waits) == 0 {
			t.Remove = append(t.Remove, t.Accept[i].ID)
		}
	}
	if oldest > 0 {
		t.WaitsFor = r.waitingFor(t.Accept, oldest, members, present)
	}
	return t
}

// installed reports whether all present members accept a key.
func (r *Keyring) installed(k *SharedKey, self GatewayID, members []GatewayID, present func(GatewayID) bool) bool {
	for _, m := range members {
		if m == self || slices.Contains(k.Skipped, m) || !present(m) {
			continue
		}
		if !slices.Contains(r.Status[m][k.Kind].Accepts, k.ID) {
			return false
		}
	}
	return true
}

// waitingFor returns the members that block the removal of keys[old] because they use no newer key, sorted.
func (r *Keyring) waitingFor(keys []SharedKey, old int, members []GatewayID, present func(GatewayID) bool) (waits []GatewayID) {
	urgent, behind := false, []GatewayID(nil)
	for _, k := range keys[:old] {
		urgent, behind = urgent || k.Urgent || k.Safe && !keys[old].Safe, append(behind, k.Skipped...)
	}
	for _, m := range members {
		uses := r.Status[m][keys[old].Kind].Uses
		if slices.ContainsFunc(keys[:old], func(k SharedKey) bool { return k.ID == uses }) {
			continue
		}
		if !slices.Contains(behind, m) && (!urgent || present(m)) {
			waits = append(waits, m)
		}
	}
	slices.SortFunc(waits, func(a, b GatewayID) int { return bytes.Compare(a[:], b[:]) })
	return slices.Compact(waits)
}
