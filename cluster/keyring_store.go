package cluster

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"
	"strings"
	"time"

	"gatemesh/cluster/crdt"
)

// A shared key is an entity of kind "key", whose ID is a hash of the secret. To delete the secret permanently, a cell of higher
// rank overwrites it; the ID remains. A cluster's first keys are stored as settings. Each member reports its key status in an
// entity of kind "ring", which only that member writes.
const (
	kindKey        = "key"
	kindKeyStatus  = "ring"
	fieldSecret    = "secret"  // rank 0: the key; rank 1: deleted
	fieldSkipped   = "behind/" // followed by the ID of a member in SharedKey.Skipped
	fieldKeyStatus = "ring"

	// maxGeneration limits a key's generation, and maxGenerationStep its distance from the previous one. Keys beyond these
	// limits are ignored, because they could exhaust the generations.
	maxGeneration     = 1 << 30 // fits the int of a 32-bit system
	maxGenerationStep = 1000

	// MaxKeys limits how many keys of a kind are valid at a time. When a partition heals there may be more.
	MaxKeys = 8
)

var (
	// Keys are sent last: a gateway that received a new key before the eviction that caused it would forward it to the evicted
	// gateway.
	_ = declare(kind{
		name: kindKey, Kind: crdt.Kind{SendLast: true}, automatic: true, audit: auditKey,
		fields: []field{{name: fieldSecret, flags: revokes}, {name: fieldSkipped + "*"}},
	})
	_ = declare(kind{name: kindKeyStatus, flags: unaudited | unreviewed, automatic: true})
)

func auditKey(rec *AuditRecord, id []byte, was, is *entity) {
	k, gone, _ := decodeSharedKey(id, is)
	switch rec.Object = string(k.Kind); {
	case gone:
		rec.Action, rec.Changes = "remove", nil
	case was.Get(fieldSecret) != nil:
		rec.Action = "force"
	default:
		rec.Action, rec.Changes = "rotate", nil
	}
}

// firstKeys names the settings that hold a cluster's first keys.
var firstKeys = map[KeyKind]string{GossipKey: "gossip", JoinKey: "key", WireGuardKey: "wireguard"}

// KeyID identifies a shared key. It is not secret.
type KeyID [16]byte

func (id KeyID) String() string { return hex.EncodeToString(id[:]) }

// KeyIDOf returns the ID of a secret.
func KeyIDOf(kind KeyKind, secret [32]byte) KeyID {
	h := sha256.New()
	h.Write([]byte("gatemesh key id v1\x00" + string(kind) + "\x00"))
	h.Write(secret[:])
	return KeyID(h.Sum(nil)[:16])
}

func keyRef(id KeyID) ref          { return crdt.RefOf(kindKey, id[:]) }
func keyStatusRef(n GatewayID) ref { return crdt.RefOf(kindKeyStatus, n[:]) }

// wireKey is the value of fieldSecret in CBOR. A deleted key has only the kind.
type wireKey struct {
	Kind           string `cbor:"1,keyasint"`
	Secret         []byte `cbor:"2,keyasint,omitempty"`
	Generation     uint64 `cbor:"3,keyasint,omitempty"`
	Made           int64  `cbor:"4,keyasint,omitempty"` // Unix milliseconds
	By             []byte `cbor:"5,keyasint,omitempty"`
	Urgent         bool   `cbor:"6,keyasint,omitempty"`
	KnownEvictions []byte `cbor:"7,keyasint,omitempty"` // hash of the evictions that its creator knew
}

// wireKeyStatus is a KeyStatus in CBOR.
type wireKeyStatus struct {
	Kind    string   `cbor:"1,keyasint"`
	Accepts [][]byte `cbor:"2,keyasint"`
	Uses    []byte   `cbor:"3,keyasint"`
}

// decodeSharedKey reads a key. gone says that it was deleted, ok is false if it is malformed.
func decodeSharedKey(id []byte, e *entity) (k SharedKey, gone, ok bool) {
	c := e.Get(fieldSecret)
	var w wireKey
	if c == nil || len(id) != len(KeyID{}) || decoder.Unmarshal(c.Value, &w) != nil {
		return k, false, false
	}
	k = SharedKey{ID: KeyID(id), Kind: KeyKind(w.Kind)}
	if c.Rank > 0 {
		return k, true, true
	}
	if len(w.Secret) != len(k.Secret) || len(w.By) != len(GatewayID{}) || w.Generation == 0 || w.Generation > maxGeneration {
		return k, false, false
	}
	k.Secret, k.By = [32]byte(w.Secret), GatewayID(w.By)
	k.Generation, k.Made, k.Urgent, k.knownEvictions = w.Generation, time.UnixMilli(w.Made).UTC(), w.Urgent, w.KnownEvictions
	for i := range e.Cells {
		text, cut := strings.CutPrefix(e.Cells[i].Field, fieldSkipped)
		if n, err := ParseNode(text); cut && err == nil {
			k.Skipped = append(k.Skipped, n)
		}
	}
	return k, false, KeyIDOf(k.Kind, k.Secret) == k.ID
}

// decodeKeyStatus decodes a member's key status. It returns nil for malformed data.
func decodeKeyStatus(e *entity) map[KeyKind]KeyStatus {
	var ws []wireKeyStatus
	if decoder.Unmarshal(e.Value(fieldKeyStatus), &ws) != nil {
		return nil
	}
	all := map[KeyKind]KeyStatus{}
	for _, w := range ws {
		var h KeyStatus
		for _, b := range w.Accepts {
			if len(b) == len(KeyID{}) {
				h.Accepts = append(h.Accepts, KeyID(b))
			}
		}
		if len(w.Uses) == len(h.Uses) {
			h.Uses = KeyID(w.Uses)
		}
		all[KeyKind(w.Kind)] = h
	}
	return all
}

// Keyring returns the shared keys and what the members report about them.
func (s *Store) Keyring() (r Keyring, err error) {
	err = s.viewMembership(func(txn snapshot, v *evictionEffects) error {
		r, err = readKeyring(txn, v)
		return err
	})
	return r, err
}

// readKeyring reads the valid keys. It ignores keys written by evicted gateways or invalid members, see
// evictionEffects.ignored, and unsafe cluster keys once there is a safe one.
func readKeyring(s source, v *evictionEffects) (Keyring, error) {
	r := Keyring{Former: map[KeyID]KeyKind{}, Status: map[GatewayID]map[KeyKind]KeyStatus{}}
	err := crdt.EachIn(s, kindKey, func(id []byte, e *entity) error {
		k, gone, ok := decodeSharedKey(id, e)
		if !ok || k.Kind == authorityKey {
			return nil
		}
		ignored, err := v.ignored(s, e.Get(fieldSecret))
		if err != nil {
			return err
		}
		switch {
		case gone:
			r.Former[k.ID] = k.Kind
		case ignored && k.Kind == WireGuardKey: // configuration files may use it, and it grants no access
			k.suspect = true
			r.Keys = append(r.Keys, k)
		case ignored:
			r.retire(k)
		default:
			k.Safe = bytes.Equal(k.knownEvictions, v.hash())
			r.Keys = append(r.Keys, k)
		}
		return nil
	})
	if err != nil {
		return r, err
	}
	for kind, name := range firstKeys {
		b, ok, err := readSetting(s, name)
		if err != nil {
			return r, err
		}
		if !ok || len(b) != 32 {
			continue
		}
		k := SharedKey{ID: KeyIDOf(kind, [32]byte(b)), Kind: kind, Secret: [32]byte(b), Safe: v.hash() == nil}
		if _, gone := r.Former[k.ID]; !gone {
			r.Keys = append(r.Keys, k)
		}
	}
	r.order()
	return r, crdt.EachIn(s, kindKeyStatus, func(id []byte, e *entity) error {
		if len(id) == len(GatewayID{}) {
			r.Status[GatewayID(id)] = decodeKeyStatus(e)
		}
		return nil
	})
}

// retire marks a key as no longer valid, with its secret still stored.
func (r *Keyring) retire(k SharedKey) {
	r.Former[k.ID] = k.Kind
	r.Undeleted = append(r.Undeleted, k)
}

// order sorts the keys, newest first, and drops invalid ones.
func (r *Keyring) order() {
	slices.SortFunc(r.Keys, func(a, b SharedKey) int { return cmp.Compare(a.Generation, b.Generation) })
	last := map[KeyKind]uint64{}
	r.Keys = slices.DeleteFunc(r.Keys, func(k SharedKey) bool {
		before, later := last[k.Kind]
		if later && k.Generation > before+maxGenerationStep {
			return true
		}
		last[k.Kind] = k.Generation
		return false
	})
	covered := r.HasSafeKey(JoinKey)
	for _, k := range r.Keys {
		if k.Kind == JoinKey && covered && !k.Safe {
			r.retire(k)
		}
	}
	r.Keys = slices.DeleteFunc(r.Keys, func(k SharedKey) bool { return k.Kind == JoinKey && covered && !k.Safe })
	slices.SortFunc(r.Keys, func(a, b SharedKey) int {
		if a.newer(&b) {
			return -1
		}
		return 1
	})
}

// ReportKeys publishes which keys this gateway accepts and uses. It writes only changes.
func (s *Store) ReportKeys(ctx context.Context, held map[KeyKind]KeyStatus) error {
	var ws []wireKeyStatus
	for _, kind := range KeyKinds {
		h, ok := held[kind]
		if !ok {
			continue
		}
		w := wireKeyStatus{Kind: string(kind), Uses: h.Uses[:]}
		slices.SortFunc(h.Accepts, func(a, b KeyID) int { return bytes.Compare(a[:], b[:]) })
		for _, id := range h.Accepts {
			w.Accepts = append(w.Accepts, bytes.Clone(id[:]))
		}
		ws = append(ws, w)
	}
	value, err := encoder.Marshal(ws)
	if err != nil {
		return fmt.Errorf("encode ring: %w", err)
	}
	return s.update(ctx, func(t *tx) error {
		return t.PutChanged(keyStatusRef(s.node), map[string][]byte{fieldKeyStatus: value})
	})
}
