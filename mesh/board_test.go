package mesh

import (
	"bytes"
	"math"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"gatemesh/internal/gateway"
	"gatemesh/internal/testenv/seeded"
)

func copyBoard[T any](t interface{ Fatal(...any) }, from, to *Board[T]) {
	for part, err := range from.Delta(to.Digest()) {
		if err == nil {
			_, err = to.Merge(part)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
}

// The clock stands still, so a restarted gateway begins below the versions of its former process.
func TestBoardsConverge(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
		rapid.SyncTest(t, func(t *rapid.T) {
			boards := make([]*Board[int], 3)
			last := make([]int, 3) // the last value that each gateway has set
			written := 0
			set := func(i int) {
				written++
				last[i] = written
				if err := boards[i].Set(written); err != nil {
					t.Fatal(err)
				}
			}
			restart := func(i int) { boards[i] = NewBoard[int](gateway.ID{byte(i)}); set(i) }
			for i := range boards {
				restart(i)
			}
			pick := func(t *rapid.T) int { return rapid.IntRange(0, 2).Draw(t, "gateway") }
			t.Repeat(map[string]func(*rapid.T){
				"set":     func(t *rapid.T) { set(pick(t)) },
				"restart": func(t *rapid.T) { restart(pick(t)) },
				"copy":    func(t *rapid.T) { copyBoard(t, boards[pick(t)], boards[pick(t)]) },
			})
			for i := range 12 { // around the ring, so that values pass a third gateway
				copyBoard(t, boards[i%3], boards[(i+1)%3])
			}
			for _, b := range boards {
				for i, want := range last {
					if got, known := b.Of(gateway.ID{byte(i)}); !known || got != want {
						t.Fatalf("at %v, Of(gateway %d) = %d, %t, want %d", b.self, i, got, known, want)
					}
				}
				if !bytes.Equal(b.Digest(), boards[0].Digest()) {
					t.Fatalf("the digest of %v is %x, want %x", b.self, b.Digest(), boards[0].Digest())
				}
			}
		})
	})
}

// A gateway replaces a forged value even if that has the highest version, and forged gateways cannot inflate a digest.
func TestBoardSurvivesForgery(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, b := NewBoard[int](gateway.ID{1}), NewBoard[int](gateway.ID{2})
		_ = a.Set(7)
		for _, count := range []uint64{math.MaxUint64, math.MaxInt64 + uint64(time.Now().UnixMilli())} {
			_, _ = b.Merge(append(appendBoardHeader(nil, a.self, boardVersion{count, math.MaxUint32}), "no number"...))
		}
		if _, known := b.Of(a.self); known {
			t.Error("Of() returns a value that cannot be decoded")
		}
		copyBoard(t, b, a)
		time.Sleep(time.Second) // the limit of versions grows with time
		copyBoard(t, a, b)
		if got, _ := b.Of(a.self); got != 7 {
			t.Errorf("after the repair, Of() = %d, want the genuine 7", got)
		}

		for i := range 2 * maxPostings {
			_, _ = b.Merge(appendBoardHeader(nil, gateway.ID{9, byte(i), byte(i >> 8)}, boardVersion{count: 1}))
		}
		_ = b.Set(1)
		if n := len(b.Digest()); n > maxDigest {
			t.Errorf("the digest has %d bytes, want at most %d", n, maxDigest)
		}
		b.Prune(func(gateway.ID) bool { return true })
		if n := len(b.Digest()); n != boardHeader {
			t.Errorf("after Prune the digest has %d bytes, want the %d of its own header", n, boardHeader)
		}
	})
}

func FuzzBoard(f *testing.F) {
	f.Add(append(appendBoardHeader(nil, gateway.ID{1}, boardVersion{count: 1 << 60}), 5), []byte{})
	f.Fuzz(func(t *testing.T, part, digest []byte) {
		b := NewBoard[int](gateway.ID{1})
		_ = b.Set(7)
		_, _ = b.Merge(part)
		for range b.Delta(digest) {
		}
		if own, _ := b.Of(b.self); own != 7 {
			t.Errorf("a peer has set this gateway's value to %d", own)
		}
	})
}
