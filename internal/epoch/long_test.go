package epoch

import (
	"bytes"
	"errors"
	"maps"
	"slices"
	"testing"

	"pgregory.net/rapid"
)

// grow returns a chain with n further epochs of gateway i. Every fourth is a renewal, which evicts a gateway.
func grow(c Chain, i, n int) Chain {
	for range n {
		p := Proposal{WireGuard: Key(secretAfter(c, i))}
		if count := len(c.All()); count%4 == 0 {
			p = renewal(c, i)
			p.Evicts = append(p.Evicts, [16]byte{byte(i), byte(count), byte(count >> 8)})
		}
		c = must(c.Append(next(c, i, p)))
	}
	return c
}

// catchUp merges what a chain lacks, in pages. It also returns the bytes of all pages.
func catchUp(t *testing.T, c, from Chain, page int) (_ Chain, size int) {
	ask := func(request []byte) ([]byte, error) {
		b := from.Page(request, page)
		if size += len(b); len(b) > page {
			t.Fatalf("a page of %d bytes", len(b))
		}
		return b, nil
	}
	err := c.Fetch(page, ask, func(b []byte) (_ Chain, err error) {
		c, _, err = c.Merge(b)
		return c, err
	})
	if err != nil {
		t.Fatal(err)
	}
	return c, size
}

func TestLongChain(t *testing.T) {
	start, _ := first()
	older := grow(evict(start, 0, 5), 0, 900)
	long := grow(union(grow(older, 0, 50), grow(older, 1, 50)), 2, 10)
	encoded := long.Encode()
	if long.Eviction(node(5)) == nil || len(long.Heads()) != 1 || long.PercentFull() != 5 {
		t.Errorf("%d heads, %d %% full", len(long.Heads()), long.PercentFull())
	}
	stored := must(LoadFrom(long.Heads(), func(id ID) ([]byte, error) { return long.Find(id).Record(), nil }))
	if !bytes.Equal(stored.Encode(), encoded) || stored.Checksum() != long.Checksum() {
		t.Error("not loaded as stored")
	}
	if words := len(stored.graph.vertices[len(stored.all)-1].past.words); words > 1 {
		t.Errorf("the ancestors of the last epoch take %d words", words)
	}
	if got, size := catchUp(t, start, long, 16<<10); got.Hash() != long.Hash() || size != len(encoded)-len(start.Encode()) {
		t.Errorf("from the first epoch: %d epochs in %d bytes", len(got.All()), size)
	}
	if b := long.Missing(long.ShortLocator()); len(b) > 0 || len(long.ShortLocator()) > 6*locatorEntry {
		t.Errorf("an equal chain gets %d bytes for a locator of %d", len(b), len(long.ShortLocator()))
	}
	branch := grow(older, 3, 20)
	for _, l := range []Locator{branch.ShortLocator(), branch.Locator()} {
		b := long.Missing(l)
		if got, _, err := branch.Merge(b); err != nil || len(got.All()) != len(long.All())+20 || len(b) > len(encoded)/5 {
			t.Errorf("a receiver with a branch: %d epochs in %d bytes, %v", len(got.All()), len(b), err)
		}
	}
	if _, _, err := start.Merge(long.Missing(older.Locator())); !errors.Is(err, ErrMissingParent) {
		t.Errorf("after a gap: %v", err)
	}
	if got := union(long, evict(start, 5, 0)); got.Hash() != long.Hash() {
		t.Error("the first eviction is forgotten")
	}
}

// An ignored epoch ends a page, and the epoch that brings it along comes later.
func TestIgnoredEpochAtTheEndOfAPage(t *testing.T) {
	start, _ := first()
	honest := evict(start, 0, 1)
	settled := grow(union(grow(start, 1, 1), grow(honest, 0, 3)), 2, 1)
	for page := 900; page < 2000; page += 100 {
		if got, _ := catchUp(t, honest, settled, page); got.Hash() != settled.Hash() {
			t.Errorf("pages of %d bytes: %d of %d epochs", page, len(got.All()), len(settled.All()))
		}
	}
}

// A thief has added epochs at the receiver, whose locator therefore skips several pages of common epochs. Each epoch exceeds a page.
func TestFetchPassesKnownEpochs(t *testing.T) {
	start, _ := first()
	common := grow(start, 0, 20)
	captured, honest := grow(common, 1, 100), evict(common, 0, 1)
	const page = 100
	news := len(honest.Missing(common.Locator()))
	if got, size := catchUp(t, captured, honest, page); got.Eviction(node(1)) == nil || size < news+2*page {
		t.Errorf("%d epochs after %d bytes, of which %d are new", len(got.All()), size, news)
	}
}

func TestLargestEpochSpansPages(t *testing.T) {
	start, key := first()
	p := next(start, 0, renewal(start, 0, 1)).Proposal
	p.Parents, p.Evicts = slices.Repeat(p.Parents, maxParents), slices.Repeat(p.Evicts, maxMembers)
	p.Members, p.Signers = slices.Repeat(p.Members[:1], maxMembers), slices.Repeat(p.Signers, MaxSigners)
	e := Issue(p, Metadata{}, identity(0), slices.Repeat([]Signature{p.Sign(key)}, MaxSignatures)...)
	if got, _ := catchUp(t, start, must(start.Append(e)), 64<<10); got.Find(e.ID) == nil || len(e.Record()) > maxRecord {
		t.Errorf("an epoch of %d bytes", len(e.Record()))
	}
}

func TestLocatorNeedsALongPrefix(t *testing.T) {
	start, _ := first()
	c := evict(start, 0, 1)
	similar := c.Locator()
	similar[20] ^= 1
	if len(c.Missing(similar)) == 0 {
		t.Error("an ID with the same first 20 bytes is taken for the head")
	}
}

func TestFullChain(t *testing.T) {
	c, _ := first()
	for {
		p := renewal(c, 0)
		p.Members = append(p.Members, slices.Repeat(p.Members[:1], maxMembers-members)...)
		longer, err := c.Append(next(c, 0, p))
		if err != nil {
			if !errors.Is(err, ErrFull) || c.PercentFull() < 99 || len(c.Encode()) > MaxSize {
				t.Errorf("%d %% full: %v", c.PercentFull(), err)
			}
			return
		}
		c = longer
	}
}

func TestSet(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		const size = 4 * wordSize
		model := map[int]bool{}
		draw := func() set {
			n := rapid.IntRange(0, size).Draw(t, "below")
			s := below(n)
			for i := range n {
				model[i] = true
			}
			for _, i := range rapid.SliceOf(rapid.IntRange(0, size)).Draw(t, "with") {
				s, model[i] = s.with(i), true
			}
			return s
		}
		s, got := draw().union(draw()), map[int]bool{}
		for i := range 2 * size {
			if s.has(i) {
				got[i] = true
			}
		}
		if !maps.Equal(got, model) || s.len() != len(model) {
			t.Fatalf("%v has %d elements, want %d", s, s.len(), len(model))
		}
	})
}
