package disk

import (
	"bytes"
	"errors"
	"fmt"
	"runtime/debug"

	"github.com/dgraph-io/badger/v4"
	"github.com/dgraph-io/badger/v4/y"
)

// Txn reads one state of a database, and checks the files that it reads. Once a check has failed, Get fails and
// iterators end, so the caller must call Err before it acts on what an iterator has returned. A Txn is not safe for
// concurrent use.
type Txn struct {
	state Reading
	guard *guard
	err   error // of the first failed check
}

// Checked takes over a transaction of the volume's database. The caller must close the result once.
func (v *Volume) Checked(r Reading) *Txn {
	return &Txn{state: r, guard: v.guard, err: v.guard.refresh()}
}

// Close ends the transaction.
func (t *Txn) Close() { t.state.Close() }

// Version returns the number of the last commit that t contains.
func (t *Txn) Version() uint64 { return t.state.Txn.ReadTs() }

// Err returns an error, usually a *DamagedError, if a read so far may have been wrong or incomplete. An iterator counts
// once it is closed.
func (t *Txn) Err() error {
	if t.err == nil {
		t.err = t.guard.refresh()
	}
	return t.err
}

// Get returns the value of a key, or nil if the key is missing. The caller owns the slice.
func (t *Txn) Get(key []byte) (value []byte, err error) {
	if t.guard.dir != "" {
		versioned := y.KeyWithTs(key, t.Version())
		hash := y.Hash(key)
		t.check(func(tb *table) error { return tb.checkKey(versioned, hash) })
	}
	t.read(func() {
		var item *badger.Item
		if item, err = t.state.Txn.Get(key); err == nil {
			value, err = item.ValueCopy(nil)
		}
	})
	switch {
	case t.err != nil:
		return nil, t.err
	case err != nil && !errors.Is(err, badger.ErrKeyNotFound):
		return nil, fmt.Errorf("read store: %w", err)
	}
	return value, nil
}

// check applies a check to all tables, unless an earlier check has failed.
func (t *Txn) check(fn func(*table) error) {
	if t.err == nil {
		t.err = t.guard.each(fn)
	}
}

// read calls Badger, unless a check has failed. If that call panics, a file has changed since its check.
func (t *Txn) read(call func()) {
	if t.err != nil {
		return
	}
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if p := recover(); p != nil {
			t.err = t.guard.explainPanic(p)
		}
	}()
	call()
}

// Iterator is like [badger.Iterator]. A seek checks all blocks from there to the end of the prefix, so a narrow prefix
// is cheaper than an early end.
type Iterator struct {
	it      *badger.Iterator
	txn     *Txn
	prefix  []byte
	reverse bool
	from    []byte // the key, with its version, from which the blocks are checked; nil before the first seek
}

// NewIterator returns an iterator, which the caller must close.
func (t *Txn) NewIterator(o badger.IteratorOptions) *Iterator {
	return &Iterator{it: t.state.Txn.NewIterator(o), txn: t, prefix: o.Prefix, reverse: o.Reverse}
}

// Rewind seeks the prefix.
func (it *Iterator) Rewind() { it.Seek(it.prefix) }

// Seek goes to a key, or else to the next key in the iterator's direction.
func (it *Iterator) Seek(key []byte) {
	version := it.txn.Version()
	if it.reverse {
		version = 0
	}
	versioned := y.KeyWithTs(key, version)
	if it.from == nil || it.isBefore(key, y.ParseKey(it.from)) {
		it.from = versioned
		it.checkBlocks()
	} else {
		it.txn.check(func(t *table) error { return t.checkSeek(it.prefix, versioned) })
	}
	it.txn.read(func() { it.it.Seek(key) })
}

// isBefore reports whether the iterator visits key a before key b.
func (it *Iterator) isBefore(a, b []byte) bool {
	if it.reverse {
		return bytes.Compare(a, b) > 0
	}
	return bytes.Compare(a, b) < 0
}

// checkBlocks checks the blocks from it.from to the end of the prefix.
func (it *Iterator) checkBlocks() {
	if it.from != nil {
		it.txn.check(func(t *table) error { return t.checkPrefix(it.prefix, it.from, it.reverse) })
	}
}

// Valid reports whether the iterator is at a key.
func (it *Iterator) Valid() bool { return it.txn.err == nil && it.it.Valid() }

// Next goes to the next key.
func (it *Iterator) Next() { it.txn.read(it.it.Next) }

// Item returns the current entry, which is valid until the iterator moves.
func (it *Iterator) Item() *badger.Item { return it.it.Item() }

// Close frees the iterator. An iteration may take long, so Close checks its blocks once more.
func (it *Iterator) Close() {
	it.checkBlocks()
	it.it.Close()
}
