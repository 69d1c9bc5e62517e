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
	converge(t, a, b)
	rows := b.ServedBy(testNode(0))
	b.Claim(rows, 500)
	converge(t, a, b)
	wantCount(t, a, 1, 2000)
	wantCount(t, a, 0, 0)
	for i, term := range map[int]uint64{0: 500, 400: 501, 1900: 2001} {
		if s := wantServing(t, a, testKey(i), testNode(1), term); !s.Claimed {
			t.Errorf("the row of device %d is not marked as claimed", i)
		}
	}

	s, _ := a.Serving(testKey(0))
	a.confirm(s, 3)
	if s := wantServing(t, a, testKey(0), testNode(0), 501); s.Claimed {
		t.Error("the row is still marked as claimed after Confirm")
	}

	s, _ = a.Own(testKey(0))
	s.Released = true
	a.Put(s)
	if got, ok := a.Latest(testKey(0)); !ok || !got.Released {
		t.Errorf("Latest() = %+v, %t, want the released row", got, ok)
	}
	checkIndexes(t, a)
	checkIndexes(t, b)
}

// ByIndex finds a device by the receiver index of its current or previous keys, for as long as the device has a serving
// gateway.
func TestByIndex(t *testing.T) {
	a, b := table(0, 1), table(1, 1)
	row := func(device int, index, previous uint32) Session {
		s := session(device, 10)
		s.Index = index
		s.Previous = previous
		return s
	}
	const none = -1
	find := func(index uint32, device int) {
		t.Helper()
		converge(t, a, b)
		for _, x := range []*Table{a, b} {
			switch s, ok := x.ByIndex(index); {
			case device == none && ok:
				t.Errorf("ByIndex(%d) = %+v, want none", index, s)
			case device != none && (!ok || s.Device != testKey(device)):
				t.Errorf("ByIndex(%d) = %+v, %t, want device %d", index, s, ok, device)
			}
			checkIndexes(t, x)
		}
	}
	a.Put(row(0, 7, 0))
	find(7, 0)
	a.Put(row(0, 8, 7))
	find(8, 0)
	find(7, 0)
	a.Put(row(0, 9, 8))
	find(7, none)
	find(0, none)
	// After a takeover the new serving gateway is found by the old one's indices.
	s, _ := b.Serving(testKey(0))
	b.Claim([]Session{s}, 0)
	find(9, 0)
	if s, _ := a.ByIndex(9); s.Gateway != testNode(1) {
		t.Errorf("serving gateway %v, want the claimant", s.Gateway)
	}
	// Of two devices with one index, one is found; the other is found once the first has new keys.
	a.Put(row(1, 9, 0))
	find(9, 1)
	a.Put(row(1, 10, 0))
	if s, ok := a.ByIndex(9); ok && s.Device != testKey(0) {
		t.Errorf("ByIndex(9) = %+v, want device 0 or none", s)
	}
	b.Put(row(0, 11, 0))
	find(11, 0)
	s = row(0, 11, 0)
	s.Released = true
	s.Term = 99
	b.Put(s)
	find(11, none)
}

func TestContactsHaveRisenTimestamps(t *testing.T) {
	a, b := table(0, 1), table(1, 1)
	s := session(0, 5)
	s.Received = tai(3)
	a.Put(s)
	converge(t, a, b)
	for _, x := range []*Table{a, b} {
		if got := x.TakeContacts(nil); len(got) != 1 || got[testKey(0)].Received.Timestamp != tai(3) {
			t.Errorf("TakeContacts() = %v, want only the device with its new timestamp", got)
		}
	}
	a.Put(s)
	s.Received = tai(2)
	b.Put(s)
	converge(t, a, b)
	if got := b.TakeContacts(nil); len(got) != 0 {
		t.Errorf("after an equal and an older timestamp, TakeContacts() = %v, want none", got)
	}
}

// A batched row reaches the peer only after Publish, or together with a row that must be sent.
func TestBatchedRows(t *testing.T) {
	ours, theirs := NewTable(gateway.ID{1}, 1, nil), NewTable(gateway.ID{2}, 1, nil)
	row := func(index uint32) Session { return Session{Device: model.Key{7}, Index: index, Handshake: time.Now()} }
	expect := func(when string, pushed bool, index uint32) {
		t.Helper()
		if got := len(ours.Changed()) > 0; got != pushed {
			t.Fatalf("%s: Changed() has fired: %t, want %t", when, got, pushed)
		}
		for part := range ours.Delta(theirs.Digest()) {
			if _, err := theirs.Merge(part); err != nil {
				t.Fatal(err)
			}
		}
		if pushed {
			<-ours.Changed()
		}
		if got, _ := theirs.Serving(model.Key{7}); got.Index != index {
			t.Errorf("%s: the peer has index %d, want %d", when, got.Index, index)
		}
	}
	ours.confirm(row(1), 1)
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

// A move fails, and the first gateway claims the device again. All tables still know who has heard it last.
func TestClaimKeepsWhoHeardTheDevice(t *testing.T) {
	a, b := table(0, 1), table(1, 1)
	row := session(0, 1)
	row.Released = false
	row.Proxy = testNode(2)
	want := func(when string, heardBy int, proxy gateway.ID) {
		t.Helper()
		converge(t, a, b)
		for _, in := range []*Table{a, b} {
			got, ok := in.Confirmed(row.Device)
			if !ok || got.Gateway != testNode(heardBy) || got.Proxy != proxy {
				t.Errorf("%s: Confirmed() = %+v, %t, want the row of gateway %d with the proxy %v", when, got, ok, heardBy, proxy)
			}
		}
	}
	a.confirm(row, 100)
	want("at first", 0, row.Proxy)
	b.Claim([]Session{row}, 200)
	want("after another gateway's claim", 0, row.Proxy)
	b.Withdraw(row.Device)
	a.Claim([]Session{row}, 300)
	want("after its own claim", 0, row.Proxy)
	own, _ := a.Own(row.Device)
	b.Claim([]Session{own}, 400)
	want("after a claim that copies that claim", 0, row.Proxy)
	b.confirm(own, 500)
	want("after the other gateway has heard it", 1, row.Proxy)
	a.Claim([]Session{own}, 600)
	want("after a claim of the gateway that heard it earlier", 1, row.Proxy)

	direct := row
	direct.Proxy = gateway.ID{}
	b.Claim([]Session{direct}, 700)
	if got, ok := b.Confirmed(row.Device); ok {
		t.Errorf("after a claim by another route, Confirmed() = %+v, want none", got)
	}
}
