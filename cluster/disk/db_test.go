package disk

import (
	"errors"
	"log/slog"
	"testing"
	"testing/synctest"

	"github.com/dgraph-io/badger/v4"
)

// A reader keeps its state through commits and compactions, and sees a commit only after it is published.
func TestReadersSeePublishedCommits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db, v, err := Open(Config{Log: slog.Default()})
		if err != nil {
			t.Fatal(err)
		}
		defer v.Close(db, "")
		key := []byte("key")
		set := func(value string) func(*badger.Txn) error {
			return func(txn *badger.Txn) error { return txn.Set(key, []byte(value)) }
		}
		get := func(r Reading) string {
			item, err := r.Txn.Get(key)
			if err != nil {
				return err.Error()
			}
			value, _ := item.ValueCopy(nil)
			return string(value)
		}
		if err := errors.Join(db.Update(set("old")), db.Commit(set("new"))); err != nil {
			t.Fatal(err)
		}
		early := db.Begin(false)
		defer early.Close()
		db.Publish()
		fillLogs(t, db, v, 4)
		if err := db.Flatten(1); err != nil {
			t.Fatal(err)
		}
		if got := get(early); got != "old" {
			t.Errorf("a reader that began before Publish sees %q, want %q", got, "old")
		}
		late := db.Begin(false)
		defer late.Close()
		if got := get(late); got != "new" {
			t.Errorf("a reader that began after Publish sees %q, want %q", got, "new")
		}
	})
}
