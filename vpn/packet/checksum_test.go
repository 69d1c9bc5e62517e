package packet

import (
	"bytes"
	"math/rand/v2"
	"testing"
)

// checkCopySum compares copySum with copy and sum, and looks at the bytes around the copy.
func checkCopySum(t *testing.T, src []byte, offset int) {
	t.Helper()
	got := bytes.Repeat([]byte{0xa5}, offset+len(src)+64)
	want := bytes.Clone(got)
	copy(want[offset:], src)
	if gotSum, wantSum := fold(copySum(got[offset:], src)), fold(sum(src, 0)); gotSum != wantSum {
		t.Fatalf("copySum of %d bytes to offset %d = %04x, want %04x", len(src), offset, gotSum, wantSum)
	}
	if !bytes.Equal(got, want) {
		t.Fatalf("copySum of %d bytes to offset %d leaves\n%x, want\n%x", len(src), offset, got, want)
	}
}

func TestCopySum(t *testing.T) {
	random := make([]byte, 1<<16)
	rand.NewChaCha8([32]byte{}).Read(random)
	for _, b := range [][]byte{random, make([]byte, 1<<16), bytes.Repeat([]byte{0xff}, 1<<16)} {
		for n := range 1500 {
			checkCopySum(t, b[n%37:][:n], n%41) // two primes vary the alignments of source and destination
		}
		checkCopySum(t, b, 0)
	}
}

func FuzzCopySum(f *testing.F) {
	f.Add(bytes.Repeat([]byte{0xff, 0xfe, 1}, 43), uint8(3))
	f.Fuzz(func(t *testing.T, src []byte, offset uint8) { checkCopySum(t, src, int(offset)) })
}

// BenchmarkCopySum copies and sums the payload of one packet, in one pass and in two.
func BenchmarkCopySum(b *testing.B) {
	dst, src := make([]byte, 1500)[68:], make([]byte, 1500)[62:][:1368]
	b.Run("passes=1", func(b *testing.B) {
		for b.Loop() {
			copySum(dst, src)
		}
	})
	b.Run("passes=2", func(b *testing.B) {
		for b.Loop() {
			sum(dst[:copy(dst, src)], 0)
		}
	})
}
