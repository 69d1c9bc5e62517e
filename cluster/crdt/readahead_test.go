package crdt

import (
	"bytes"
	"testing"

	"pgregory.net/rapid"

	"gatemesh/internal/testenv/seeded"
)

// In any order of reads, a Readahead returns what a look-up returns.
func TestReadahead(t *testing.T) {
	s := openReplica(t, 1)
	check(t, s.Submit(t.Context(), func(tx *Tx) error {
		for _, key := range []string{"za", "za0", "za1", "za1x", "za3", "za\xff", "zb1", "zb2"} {
			tx.SetKey([]byte(key), []byte("value of "+key))
		}
		return nil
	}))
	key := rapid.SampledFrom([]string{"za", "zb", "za0", "za1", "za2", "za3", "za\xff", "za1x", "za1y", "zb0", "zb1", "zb2"})
	check(t, s.View(func(txn Snapshot) error {
		seeded.Check(t, func(t *rapid.T) {
			r := NewReadahead(txn)
			for _, key := range rapid.SliceOf(key).Draw(t, "keys") {
				want := must(txn.Get([]byte(key)))
				if got, err := r.Get([]byte(key)); err != nil || !bytes.Equal(got, want) {
					t.Fatalf("Get(%q) = %q, %v, want %q", key, got, err, want)
				}
			}
		})
		return nil
	}))
}
