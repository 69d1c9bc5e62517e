package epoch

import (
	"bytes"
	"errors"
	"maps"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"gatemesh/internal/testenv/seeded"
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
		size += len(b)
		if len(b) > page {
			t.Fatalf("Page returns %d bytes, want at most %d", len(b), page)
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

// A chain of a thousand epochs is stored, compared and fetched at a cost that depends on what differs.
func TestLongChain(t *testing.T) {
	start, _ := first()
	older := grow(evict(start, 0, 5), 0, 900)
	long := grow(union(grow(older, 0, 50), grow(older, 1, 50)), 2, 10)
	encoded := long.Encode()
	if long.Eviction(node(5)) == nil {
		t.Error("the long chain lacks its first eviction")
	}
	if got := len(long.Heads()); got != 1 {
		t.Errorf("the long chain has %d heads, want 1", got)
	}
	if got := long.PercentFull(); got != 5 {
		t.Errorf("PercentFull() = %d, want 5", got)
	}

	// The chain is stored epoch by epoch, and loaded.
	stored := must(LoadFrom(long.Heads(), func(id ID) ([]byte, error) { return long.Find(id).Record(), nil }))
	if !bytes.Equal(stored.Encode(), encoded) || stored.Checksum() != long.Checksum() {
		t.Error("LoadFrom returns another chain than the stored one")
	}
	if words := len(stored.graph.vertices[len(stored.all)-1].past.words); words > 1 {
		t.Errorf("the ancestors of the last epoch take %d words, want at most 1", words)
	}

	// A receiver that has only the first epoch gets each other epoch once.
	fetched, size := catchUp(t, start, long, 16<<10)
	if fetched.Hash() != long.Hash() {
		t.Errorf("Fetch from the first epoch gives %d epochs, want %d", len(fetched.All()), len(long.All()))
	}
	if want := len(encoded) - len(start.Encode()); size != want {
		t.Errorf("Fetch from the first epoch takes %d bytes, want %d", size, want)
	}

	// A receiver with an equal chain gets nothing.
	if b := long.Missing(long.ShortLocator()); len(b) > 0 {
		t.Errorf("Missing for an equal chain = %d bytes, want none", len(b))
	}
	if got := len(long.ShortLocator()); got > 6*locatorEntry {
		t.Errorf("ShortLocator() = %d bytes, want at most %d", got, 6*locatorEntry)
	}

	// A receiver with a branch of its own gets little more than it lacks.
	branch := grow(older, 3, 20)
	for name, l := range map[string]Locator{"ShortLocator": branch.ShortLocator(), "Locator": branch.Locator()} {
		b := long.Missing(l)
		want := len(long.All()) + 20
		if got, _, err := branch.Merge(b); err != nil || len(got.All()) != want {
			t.Errorf("%s: Merge = %d epochs, %v, want %d epochs", name, len(got.All()), err, want)
		}
		if len(b) > len(encoded)/5 {
			t.Errorf("%s: Missing = %d bytes, want at most %d", name, len(b), len(encoded)/5)
		}
	}

	if _, _, err := start.Merge(long.Missing(older.Locator())); !errors.Is(err, ErrMissingParent) {
		t.Errorf("Merge after a gap = %v, want ErrMissingParent", err)
	}
	if got := union(long, evict(start, 5, 0)); got.Hash() != long.Hash() {
		t.Error("the long chain takes an epoch of the gateway that it has evicted first")
	}
}

// An ignored epoch ends a page, and the epoch that brings it along comes later.
func TestIgnoredEpochAtTheEndOfAPage(t *testing.T) {
	start, _ := first()
	honest := evict(start, 0, 1)
	settled := grow(union(grow(start, 1, 1), grow(honest, 0, 3)), 2, 1)
	for page := 900; page < 2000; page += 100 {
		if got, _ := catchUp(t, honest, settled, page); got.Hash() != settled.Hash() {
			t.Errorf("Fetch in pages of %d bytes gives %d epochs, want %d", page, len(got.All()), len(settled.All()))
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
	got, size := catchUp(t, captured, honest, page)
	if got.Eviction(node(1)) == nil {
		t.Error("the eviction has not arrived")
	}
	if size < news+2*page {
		t.Errorf("Fetch takes %d bytes, of which %d are new, want at least two pages of known epochs", size, news)
	}
}

func TestLargestEpochSpansPages(t *testing.T) {
	start, key := first()
	p := next(start, 0, renewal(start, 0, 1)).Proposal
	p.Parents = slices.Repeat(p.Parents, maxParents)
	p.Evicts = slices.Repeat(p.Evicts, maxMembers)
	p.Members = slices.Repeat(p.Members[:1], maxMembers)
	p.Signers = slices.Repeat(p.Signers, MaxSigners)
	e := Issue(p, Metadata{}, identity(0), slices.Repeat([]Signature{p.Sign(key)}, MaxSignatures)...)
	if got, _ := catchUp(t, start, must(start.Append(e)), 64<<10); got.Find(e.ID) == nil {
		t.Errorf("an epoch of %d bytes has not arrived", len(e.Record()))
	}
	if got := len(e.Record()); got > maxRecord {
		t.Errorf("the largest epoch has %d bytes, want at most %d", got, maxRecord)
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
		if errors.Is(err, ErrFull) {
			break
		}
		if err != nil {
			t.Fatalf("Append = %v, want nil or ErrFull", err)
		}
		c = longer
	}
	if got := c.PercentFull(); got < 99 {
		t.Errorf("PercentFull() of a full chain = %d, want at least 99", got)
	}
	if got := len(c.Encode()); got > MaxSize {
		t.Errorf("a full chain has %d bytes, want at most %d", got, MaxSize)
	}
}

func TestSet(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
		const size = 4 * wordSize
		model := map[int]bool{}
		draw := func() set {
			n := rapid.IntRange(0, size).Draw(t, "below")
			s := below(n)
			for i := range n {
				model[i] = true
			}
			for _, i := range rapid.SliceOf(rapid.IntRange(0, size)).Draw(t, "with") {
				s = s.with(i)
				model[i] = true
			}
			return s
		}
		s := draw().union(draw())
		got := map[int]bool{}
		for i := range 2 * size {
			if s.has(i) {
				got[i] = true
			}
		}
		if !maps.Equal(got, model) {
			t.Fatalf("%v has the elements %v, want %v", s, got, model)
		}
		if s.len() != len(model) {
			t.Fatalf("%v has %d elements, want %d", s, s.len(), len(model))
		}
	})
}
