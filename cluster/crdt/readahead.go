package crdt

import (
	"bytes"
	"fmt"
)

// Readahead is a Reader for keys that are often consecutive, as those of the audit log are. A scan costs a fraction of a
// look-up for each key. So after two look-ups in a row of keys that differ only in their last byte, Readahead scans the
// rest of those keys. It is not safe for concurrent use.
type Readahead struct {
	txn    Snapshot
	last   []byte          // the last key that was looked up
	first  []byte          // the key at which the last scan began; nil: none
	values map[byte][]byte // of that scan, by the last byte of the key
}

// NewReadahead returns a Readahead that is valid as long as txn is.
func NewReadahead(txn Snapshot) *Readahead { return &Readahead{txn: txn} }

// Get implements Reader. It retains key. The result must not be modified.
func (r *Readahead) Get(key []byte) ([]byte, error) {
	switch {
	case precedesSibling(r.first, key):
	case precedesSibling(r.last, key):
		if err := r.scan(key); err != nil {
			return nil, err
		}
	default:
		r.last = key
		return r.txn.Get(key)
	}
	return r.values[key[len(key)-1]], nil
}

// precedesSibling reports whether two keys differ at most in their last byte, and a is not the greater.
func precedesSibling(a, b []byte) bool {
	n := len(a) - 1
	return n >= 0 && len(a) == len(b) && a[n] <= b[n] && bytes.Equal(a[:n], b[:n])
}

func (r *Readahead) scan(first []byte) (err error) {
	values := map[byte][]byte{}
	it := r.txn.NewIterator(Prefixed(first[:len(first)-1]))
	for it.Seek(first); it.Valid() && err == nil; it.Next() {
		if key := it.Item().Key(); len(key) == len(first) {
			values[key[len(key)-1]], err = it.Item().ValueCopy(nil)
		}
	}
	it.Close() // before the check for damage, which ends an iteration early
	if err := unlessDamaged(r.txn.txn, err); err != nil {
		return fmt.Errorf("read store: %w", err)
	}
	r.first, r.values = first, values
	return nil
}
