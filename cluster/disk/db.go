package disk

import (
	"sync"

	"github.com/dgraph-io/badger/v4"
)

// DB is a database whose readers never wait for a commit. Badger's own transactions begin only when all earlier commits
// have ended, so a disk that hangs would stop every reader, and they also see a commit whose sync has failed. DB
// therefore numbers the commits itself, in Badger's managed mode, and readers see the last published commit.
//
// It is safe for concurrent use, but commits must not overlap. Begin transactions only with the methods of DB.
type DB struct {
	*badger.DB

	mu        sync.Mutex     // guards the fields below
	numbered  uint64         // version of the last commit that has begun
	written   uint64         // version of the last commit that has succeeded
	published uint64         // version that new readers see
	readers   map[uint64]int // number of open transactions at each version
}

func newDB(db *badger.DB) *DB {
	version := db.MaxVersion()
	db.SetDiscardTs(version)
	return &DB{
		DB:        db,
		numbered:  version,
		written:   version,
		published: version,
		readers:   map[uint64]int{},
	}
}

// Reading is an open transaction that is never committed.
type Reading struct {
	Txn *badger.Txn
	db  *DB
}

// Begin opens the published state. If writable is true, the transaction accepts writes, which only it sees. The caller
// must close the result once.
func (db *DB) Begin(writable bool) Reading {
	db.mu.Lock()
	defer db.mu.Unlock()
	db.readers[db.published]++
	return Reading{Txn: db.NewTransactionAt(db.published, writable), db: db}
}

// Close ends the transaction, so that a compaction may drop the values that only it has seen.
func (r Reading) Close() {
	r.Txn.Discard()
	r.db.mu.Lock()
	defer r.db.mu.Unlock()
	version := r.Txn.ReadTs()
	r.db.readers[version]--
	if r.db.readers[version] == 0 {
		delete(r.db.readers, version)
	}
}

// View calls fn with the published state.
func (db *DB) View(fn func(*badger.Txn) error) error {
	r := db.Begin(false)
	defer r.Close()
	return fn(r.Txn)
}

// Commit makes the writes of fill durable. fill must not read. Readers see the writes only after Publish.
func (db *DB) Commit(fill func(*badger.Txn) error) error {
	txn := db.NewTransactionAt(0, true)
	defer txn.Discard()
	if err := fill(txn); err != nil {
		return err
	}
	db.mu.Lock()
	db.numbered++
	version := db.numbered
	db.mu.Unlock()
	if err := txn.CommitAt(version, nil); err != nil {
		return err
	}
	db.mu.Lock()
	defer db.mu.Unlock()
	db.written = max(db.written, version)
	return nil
}

// Publish shows the commits that have succeeded to new readers.
func (db *DB) Publish() {
	db.mu.Lock()
	defer db.mu.Unlock()
	db.published = db.written
	oldest := db.published
	for version := range db.readers {
		oldest = min(oldest, version)
	}
	db.SetDiscardTs(oldest)
}

// Update is Commit followed by Publish.
func (db *DB) Update(fill func(*badger.Txn) error) error {
	if err := db.Commit(fill); err != nil {
		return err
	}
	db.Publish()
	return nil
}
