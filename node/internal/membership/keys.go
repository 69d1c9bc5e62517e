package membership

import (
	"crypto/rand"
	"crypto/sha256"
	"encoding/base32"
	"errors"
	"slices"
	"strings"

	"gatemesh/cluster"
	"gatemesh/internal/fault"
)

// ClusterKey is the 256-bit secret of a cluster. Any gateway that knows it can join.
type ClusterKey [32]byte

// ErrKey is returned for a text that is not a cluster key.
var ErrKey = errors.New("not a cluster key")

// A key has two text forms, which differ only in the prefix. A running cluster shows its key with keyPrefix, so a
// gateway that is given that form knows that the cluster exists.
const (
	keyPrefix       = "gmk1-"
	unusedKeyPrefix = "gmn1-"
)

// textEncoding is the base32 encoding of keys, tokens and codes.
var textEncoding = base32.NewEncoding("abcdefghijklmnopqrstuvwxyz234567").WithPadding(base32.NoPadding)

// NewClusterKey returns a random key.
func NewClusterKey() (k ClusterKey) {
	rand.Read(k[:])
	return k
}

// String returns the text form of the key: gmk1-, then base32 of the key and a four-byte checksum.
func (k ClusterKey) String() string {
	sum := clusterKeyChecksum(k)
	return keyPrefix + textEncoding.EncodeToString(append(k[:], sum[:]...))
}

// Unused returns the text form of a key whose cluster has yet to be created: gmn1-, and then the same as in String.
func (k ClusterKey) Unused() string { return unusedKeyPrefix + k.String()[len(keyPrefix):] }

// IsUnusedKey reports whether s has the prefix of [ClusterKey.Unused]. It ignores letter case and leading white space.
func IsUnusedKey(s string) bool {
	return strings.HasPrefix(strings.ToLower(strings.TrimSpace(s)), unusedKeyPrefix)
}

// ParseClusterKey parses the output of [ClusterKey.String] or [ClusterKey.Unused]. It ignores letter case and
// surrounding white space.
func ParseClusterKey(s string) (k ClusterKey, err error) {
	s = strings.ToLower(strings.TrimSpace(s))
	text, ok := strings.CutPrefix(s, keyPrefix)
	if !ok {
		text, ok = strings.CutPrefix(s, unusedKeyPrefix)
	}
	if !ok || len(text) != textEncoding.EncodedLen(len(k)+4) {
		return k, ErrKey
	}
	b, err := textEncoding.DecodeString(text)
	if err != nil || textEncoding.EncodeToString(b) != text {
		return k, ErrKey
	}
	copy(k[:], b)
	if sum := clusterKeyChecksum(k); string(sum[:]) != string(b[len(k):]) {
		return ClusterKey{}, ErrKey
	}
	return k, nil
}

// clusterKeyChecksum detects typing errors. It is not a security measure.
func clusterKeyChecksum(k ClusterKey) (sum [4]byte) {
	h := sha256.Sum256(append([]byte("gatemesh cluster key 1"), k[:]...))
	copy(sum[:], h[:])
	return sum
}

// errNoKey means that no cluster key is valid. The members generate a new key as soon as they notice.
var errNoKey = fault.Errorf(fault.Unavailable,
	"try again in a minute, or create a key with `gatemesh key rotate cluster`",
	"no cluster key is valid")

// clusterKeys returns the valid cluster keys, the newest first. It returns at least one key, or an error such as
// errNoKey.
func (m *Manager) clusterKeys() ([][32]byte, error) {
	r := m.store.Keyring()
	keys := secretsOf(r.ClusterKeys())
	if len(keys) == 0 {
		return nil, errNoKey
	}
	return keys, nil
}

// ClusterKey returns the newest valid cluster key.
func (m *Manager) ClusterKey() (ClusterKey, error) {
	keys, err := m.clusterKeys()
	if err != nil {
		return ClusterKey{}, err
	}
	return keys[0], nil
}

func secretsOf(keys []cluster.SharedKey) [][32]byte {
	out := make([][32]byte, len(keys))
	for i, k := range keys {
		out[i] = k.Secret
	}
	return out
}

// checkKeyFlag returns an error if --key never was a key of this cluster. A replaced key only causes a warning. So does
// any key if there are other members, because they may have made that key while this gateway was away.
func (m *Manager) checkKeyFlag() error {
	if m.cfg.Key == nil {
		return nil
	}
	r := m.store.Keyring()
	id := cluster.KeyIDOf(cluster.JoinKey, *m.cfg.Key)
	if slices.ContainsFunc(r.Keys, func(k cluster.SharedKey) bool { return k.ID == id }) {
		return nil
	}
	_, was := r.Former[id]
	if !was && r.MayHavePruned(cluster.JoinKey) {
		m.log.Warn("--key is ignored: it is older than the keys that this cluster remembers, or belongs to another cluster",
			"hint", "`gatemesh key show` prints the current one")
		return nil
	}
	if was {
		m.log.Warn("--key is an old key of this cluster; gateways cannot join with it",
			"hint", "`gatemesh key show` prints the current one")
		return nil
	}
	if len(m.store.Admissions()) > 1 {
		m.log.Warn("--key is ignored: it is newer than this gateway's data, or belongs to another cluster",
			"hint", "to move this gateway to another cluster, run `gatemesh gateway reset` first")
		return nil
	}
	return fault.Hintf("omit --key; to start a gateway of a different cluster, use another --data directory",
		"this gateway is in a cluster with another key")
}

// GossipKeys returns the gossip keys. The first key encrypts outgoing gossip.
func (m *Manager) GossipKeys() ([][32]byte, error) {
	r := m.store.Keyring()
	keys := r.Of(cluster.GossipKey)
	if len(keys) == 0 {
		return nil, errors.New("this cluster has no gossip key")
	}
	// Do not encrypt with the newest key: other members may not have it yet.
	return inUseFirst(keys, r.Status[m.self][cluster.GossipKey].Uses), nil
}

// inUseFirst returns the secrets of keys, newest first, except that the key with the given ID is moved to the front. If
// there is no such key, the oldest key is moved to the front instead. The list of keys must not be empty.
func inUseFirst(keys []cluster.SharedKey, id cluster.KeyID) [][32]byte {
	out := secretsOf(keys)
	i := slices.IndexFunc(keys, func(k cluster.SharedKey) bool { return k.ID == id })
	if i < 0 {
		i = len(keys) - 1
	}
	use := out[i]
	return slices.Insert(slices.Delete(out, i, i+1), 0, use)
}
