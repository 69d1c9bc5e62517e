package placement

import (
	"crypto/sha256"
	"encoding/binary"
	"io"
	"log/slog"
	"testing"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
)

var (
	quiet     = slog.New(slog.NewTextHandler(io.Discard, nil))
	wallStart = time.Date(2026, 11, 20, 12, 0, 0, 0, time.UTC)
)

// testNode returns the i-th gateway.
func testNode(i int) (n gateway.ID) {
	binary.BigEndian.PutUint64(n[:], uint64(i)+1)
	return n
}

// testKey returns the key of the i-th device.
func testKey(i int) model.Key {
	var b [8]byte
	binary.BigEndian.PutUint64(b[:], uint64(i))
	return sha256.Sum256(b[:])
}

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// parts returns the rows that the holder of a digest lacks.
func parts(t testing.TB, from *Table, digest []byte) (all [][]byte) {
	t.Helper()
	for p, err := range from.Delta(digest) {
		check(t, err)
		if len(p) > 256<<10 {
			t.Fatalf("Delta() yields a part of %d bytes, want at most 256 KiB", len(p))
		}
		all = append(all, p)
	}
	return all
}

// pull merges one delta of the table "from" into the table "to". It reports whether Merge has found rows missing.
func pull(t testing.TB, to, from *Table) (behind bool) {
	t.Helper()
	for _, p := range parts(t, from, to.Digest()) {
		b, err := to.Merge(p)
		check(t, err)
		behind = behind || b
	}
	return behind
}

func filter[T any](all []T, keep func(T) bool) (some []T) {
	for _, v := range all {
		if keep(v) {
			some = append(some, v)
		}
	}
	return some
}

// confirm makes this gateway serve a device, and publishes the row.
func (t *Table) confirm(s Session, stamp uint64) {
	t.ConfirmBatched(s, stamp)
	t.Publish()
}
