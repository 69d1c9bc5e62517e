package placement

import (
	"testing"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
)

// A claim is above all known rows and below the confirmation that follows.
func TestClaim(t *testing.T) {
	a, b := table(0, 1), table(1, 1)
	for i := range 2000 {
		a.Put(session(i, uint64(100+i)))
	}
	meet(t, a, b)
	rows := b.OwnedBy(testNode(0))
	b.Claim(rows, 500)
	meet(t, a, b)
	if a.Count(testNode(1)) != 2000 || a.Count(testNode(0)) != 0 {
		t.Fatalf("claimed %d, left %d", a.Count(testNode(1)), a.Count(testNode(0)))
	}
	for i, want := range map[int]uint64{0: 500, 400: 501, 1900: 2001} {
		if s, ok := a.Owner(testKey(i)); !ok || !s.Claimed || s.Term != want {
			t.Errorf("device %d: %+v, want term %d", i, s, want)
		}
	}
	s, _ := a.Owner(testKey(0))
	a.Confirm(s, 3)
	if s, _ := a.Owner(testKey(0)); s.Claimed || s.Owner != testNode(0) || s.Term != 501 {
		t.Errorf("a confirmation after a claim: %+v", s)
	}
	s, _ = a.Own(testKey(0))
	s.Released = true
	a.Put(s)
	if g, ok := a.Latest(testKey(0)); !ok || !g.Released {
		t.Errorf("greatest %+v, %v", g, ok)
	}
	consistent(t, a)
	consistent(t, b)
}

func TestByIndex(t *testing.T) {
	a, b := table(0, 1), table(1, 1)
	row := func(device int, index, previous uint32) Session {
		s := session(device, 10)
		s.Index, s.Previous = index, previous
		return s
	}
	find := func(index uint32, device int) {
		t.Helper()
		meet(t, a, b)
		for _, x := range []*Table{a, b} {
			if s, ok := x.ByIndex(index); ok != (device >= 0) || (ok && s.Device != testKey(device)) {
				t.Errorf("index %d is of %+v, %v, want device %d", index, s, ok, device)
			}
			consistent(t, x)
		}
	}
	a.Put(row(0, 7, 0))
	find(7, 0)
	a.Put(row(0, 8, 7))
	find(8, 0)
	find(7, 0)
	a.Put(row(0, 9, 8))
	find(7, -1)
	find(0, -1)
	// After a takeover the new owner is found by the old one's indices.
	s, _ := b.Owner(testKey(0))
	b.Claim([]Session{s}, 0)
	find(9, 0)
	if s, _ := a.ByIndex(9); s.Owner != testNode(1) {
		t.Errorf("owner %v, want the claimant", s.Owner)
	}
	// Of two devices with one index, one is found; the other is found once the first has new keys.
	a.Put(row(1, 9, 0))
	find(9, 1)
	a.Put(row(1, 10, 0))
	if s, ok := a.ByIndex(9); ok && s.Device != testKey(0) {
		t.Errorf("index 9 leads to %+v", s)
	}
	b.Put(row(0, 11, 0))
	find(11, 0)
	s = row(0, 11, 0)
	s.Released, s.Term = true, 99
	b.Put(s)
	find(11, -1)
}

func TestContactsHaveRisenTimestamps(t *testing.T) {
	a, b := table(0, 1), table(1, 1)
	s := session(0, 5)
	s.Received = tai(3)
	a.Put(s)
	meet(t, a, b)
	for _, x := range []*Table{a, b} {
		if got := x.TakeContacts(nil); len(got) != 1 || got[testKey(0)].Received.Timestamp != tai(3) {
			t.Errorf("renewed %v", got)
		}
	}
	a.Put(s)
	s.Received = tai(2)
	b.Put(s)
	meet(t, a, b)
	if got := b.TakeContacts(nil); len(got) != 0 {
		t.Errorf("renewed again: %v", got)
	}
}

func TestBatchedRows(t *testing.T) {
	ours, theirs := NewTable(gateway.ID{1}, 1, nil), NewTable(gateway.ID{2}, 1, nil)
	row := func(index uint32) Session { return Session{Device: model.Key{7}, Index: index, Handshake: time.Now()} }
	expect := func(when string, pushed bool, index uint32) {
		t.Helper()
		if got := len(ours.Changed()) > 0; got != pushed {
			t.Fatalf("%s: pushed: %v", when, got)
		}
		for part := range ours.Delta(theirs.Digest()) {
			if _, err := theirs.Merge(part); err != nil {
				t.Fatal(err)
			}
		}
		if pushed {
			<-ours.Changed()
		}
		if got, _ := theirs.Owner(model.Key{7}); got.Index != index {
			t.Errorf("%s: the peer has index %d, want %d", when, got.Index, index)
		}
	}
	ours.Confirm(row(1), 1)
	ours.ConfirmBatched(row(2), 2)
	expect("a batched row replaces a row that the peer lacks", true, 2)

	digest := string(ours.Digest())
	ours.ConfirmBatched(row(3), 3)
	expect("a batched row", false, 2)
	if string(ours.Digest()) != digest {
		t.Error("the digest shows a batched row")
	}
	ours.Publish()
	expect("after Publish", true, 3)

	ours.PutBatched(row(4))
	ours.Claim([]Session{{Device: model.Key{8}}}, 4)
	expect("after another row", true, 4)

	ours.PutBatched(row(5))
	ours.Renew(2)
	expect("after Renew", true, 5)
}
