package crdt

import (
	"bytes"
	"slices"
	"testing"
)

// FuzzIncomingChains delivers the pages of several deltas in any order, with gaps and repetitions. Each byte selects a delta and a page.
func FuzzIncomingChains(f *testing.F) {
	const pages, size = 4, 3
	f.Add([]byte{0, 1, 2, 3})
	f.Add([]byte{0, 4, 1, 1, 5, 3, 6, 0, 7})
	f.Add([]byte{0, 4, 8, 12, 16, 20, 24, 28, 32, 33, 34, 35})
	f.Fuzz(func(t *testing.T, order []byte) {
		var in incomingChains
		for _, b := range order {
			delta, page := b/pages, int(b%pages)
			want := slices.Repeat([]byte{delta}, pages*size)
			for i := range want {
				want[i] += byte(i)
			}
			got := in.add(uint64(delta), &wireEpochs{Chain: want[page*size:][:size], Offset: uint64(page * size), More: page < pages-1})
			if got != nil && !bytes.Equal(got.Chain, want) {
				t.Fatalf("add(delta %d, page %d) returns the chain %v, want %v", delta, page, got.Chain, want)
			}
			if len(in.byDelta) > maxChains {
				t.Fatalf("%d deltas are being collected, want at most %d", len(in.byDelta), maxChains)
			}
		}
	})
}

// Deltas that were broken off do not keep later deltas out.
func TestAbandonedPagesAreGivenUp(t *testing.T) {
	var in incomingChains
	for delta := range uint64(maxChains + basePatience + 1) {
		in.add(delta, &wireEpochs{Chain: []byte("a"), More: true})
	}
	if got := in.add(maxChains+basePatience, &wireEpochs{Chain: []byte("b"), Offset: 1}); got == nil || string(got.Chain) != "ab" {
		t.Errorf("add(last page of the newest delta) = %+v, want the chain %q", got, "ab")
	}
}
