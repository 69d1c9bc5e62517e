package cluster

import (
	"context"
	"crypto/rand"
	"fmt"
	"slices"
)

// maxDeletedKeys limits the keys that are deleted in one transaction.
const maxDeletedKeys = 100

// RotateKey creates a key that replaces all existing keys of its kind. urgent and behind set [SharedKey.Urgent] and
// [SharedKey.Skipped]. It returns a *LimitError if there are already MaxKeys keys.
func (s *Store) RotateKey(ctx context.Context, kind KeyKind, urgent bool, behind ...GatewayID) (k SharedKey, err error) {
	err = s.update(ctx, func(t *tx) error {
		v, r, err := t.keyring()
		if err != nil {
			return err
		}
		if n := len(r.Of(kind)); n >= MaxKeys {
			return &LimitError{What: "number of " + string(kind) + " keys", Got: n + 1, Max: MaxKeys}
		}
		if k, err = s.newKey(&v, &r, kind, urgent); err != nil {
			return err
		}
		if err := t.addKey(&k); err != nil {
			return err
		}
		return t.skipMembers(k.ID, behind)
	})
	k.Skipped = behind
	return k, err
}

// ReplaceUnsafeKeys creates a key of each kind that has no safe one, for example after both sides of a partition
// evicted a gateway. It returns the new keys.
func (s *Store) ReplaceUnsafeKeys(ctx context.Context) (made []SharedKey, err error) {
	var ended []SharedKey
	err = s.update(ctx, func(t *tx) error {
		v, r, err := t.keyring()
		if err != nil {
			return err
		}
		made, ended, err = s.replaceKeys(t, &v, &r, r.KindsToReplace()...)
		return err
	})
	if err == nil {
		s.deleteSecrets(ctx, ended)
	}
	return made, err
}

// keyring reads the valid keys, and the evictions that they depend on.
func (t *tx) keyring() (v evictionEffects, r Keyring, err error) {
	if v, err = readEvictionEffects(t); err == nil {
		r, err = readKeyring(t, &v)
	}
	return v, r, err
}

// replaceKeys creates an urgent key of each kind. It also returns the keys that are no longer valid; cluster keys are
// invalid at once.
func (s *Store) replaceKeys(t *tx, v *evictionEffects, r *Keyring, kinds ...KeyKind) (made, ended []SharedKey, err error) {
	for _, kind := range kinds {
		k, err := s.newKey(v, r, kind, true)
		if err != nil {
			return nil, nil, err
		}
		if err := t.addKey(&k); err != nil {
			return nil, nil, err
		}
		made = append(made, k)
		if kind == JoinKey {
			ended = append(ended, r.Of(kind)...)
		}
	}
	return made, append(ended, r.Undeleted...), nil
}

// deleteSecrets deletes the secrets of invalid keys. After a failure they stay in Keyring.Undeleted.
func (s *Store) deleteSecrets(ctx context.Context, keys []SharedKey) {
	if err := s.RemoveKeys(ctx, keys...); err != nil {
		s.log.Warn("expired keys not deleted yet", "err", err)
	}
}

// newKey generates a key that is newer than all others of its kind.
func (s *Store) newKey(v *evictionEffects, r *Keyring, kind KeyKind, urgent bool) (SharedKey, error) {
	k := SharedKey{Kind: kind, Made: s.now(), By: s.node, Urgent: urgent, Safe: true, knownEvictions: v.hash()}
	for _, o := range r.Of(kind) {
		k.Generation = max(k.Generation, o.Generation)
	}
	k.Generation++
	if urgent { // a safe key is newer than unsafe ones of any generation
		k.Generation = min(k.Generation, maxGeneration)
	}
	if k.Generation > maxGeneration {
		return k, &LimitError{What: "generation of " + string(kind) + " keys", Got: maxGeneration + 1, Max: maxGeneration}
	}
	_, _ = rand.Read(k.Secret[:]) // never fails, crypto/rand
	k.ID = KeyIDOf(kind, k.Secret)
	return k, nil
}

func (t *tx) addKey(k *SharedKey) error {
	value, err := encoder.Marshal(wireKey{
		Kind: string(k.Kind), Secret: k.Secret[:], Generation: k.Generation, Made: k.Made.UnixMilli(), By: k.By[:],
		Urgent: k.Urgent, KnownEvictions: k.knownEvictions,
	})
	if err != nil {
		return fmt.Errorf("encode key: %w", err)
	}
	return t.Put(keyRef(k.ID), fieldSecret, value)
}

// SkipMembers allows keys older than id to be removed without waiting for the given members.
func (s *Store) SkipMembers(ctx context.Context, id KeyID, members ...GatewayID) error {
	return s.update(ctx, func(t *tx) error { return t.skipMembers(id, members) })
}

func (t *tx) skipMembers(id KeyID, members []GatewayID) error {
	e, err := t.Entity(keyRef(id))
	if err != nil {
		return err
	}
	if _, gone, ok := decodeSharedKey(id[:], e); gone || !ok {
		return fmt.Errorf("key %s: %w", id, ErrNotFound)
	}
	for _, m := range members {
		if e.Get(fieldSkipped+m.String()) != nil {
			continue
		}
		if err := t.Put(keyRef(id), fieldSkipped+m.String(), nil); err != nil {
			return err
		}
	}
	return nil
}

// RemoveKeys deletes keys for good, in as many transactions as needed. It skips keys that are no longer valid.
func (s *Store) RemoveKeys(ctx context.Context, keys ...SharedKey) error {
	for some := range slices.Chunk(keys, maxDeletedKeys) {
		if err := s.update(ctx, func(t *tx) error { return t.removeKeys(some) }); err != nil {
			return err
		}
	}
	return nil
}

func (t *tx) removeKeys(keys []SharedKey) error {
	for _, k := range keys {
		e, err := t.Entity(keyRef(k.ID))
		if err != nil {
			return err
		}
		if _, gone, _ := decodeSharedKey(k.ID[:], e); gone {
			continue
		}
		value, err := encoder.Marshal(wireKey{Kind: string(k.Kind)})
		if err != nil {
			return fmt.Errorf("encode key: %w", err)
		}
		if err := t.Write(keyRef(k.ID), cell{Field: fieldSecret, Rank: 1, Value: value}); err != nil {
			return err
		}
		if k.Generation > 0 {
			continue
		}
		if err := t.setSettings(map[string][]byte{firstKeys[k.Kind]: {}}); err != nil {
			return err
		}
	}
	return nil
}
