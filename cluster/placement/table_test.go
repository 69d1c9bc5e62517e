package placement

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/internal/testenv"
	"gatemesh/internal/testenv/seeded"
)

// tai returns a TAI64N timestamp that grows with n.
func tai(n byte) (b [12]byte) {
	b[11] = n
	return b
}

// table returns the i-th gateway's table.
func table(i int, incarnation uint64) *Table {
	return NewTable(testNode(i), incarnation, quiet)
}

// session returns a row in which most fields are set.
func session(device int, term uint64) Session {
	return Session{
		Device:    testKey(device),
		Term:      term,
		Since:     wallStart,
		Handshake: wallStart,
		Endpoint:  netip.MustParseAddrPort("192.0.2.7:1234"),
		Claimed:   term%3 == 0,
		Index:     uint32(term % 7), // few indices, so that some are equal
		Previous:  uint32(term % 5),
		Proxy:     testNode(9),
		Home:      testNode(8),
		Local:     netip.MustParseAddr("192.0.2.100"),
		Roaming:   Roaming(term % 4),
	}
}

// wantServing checks which gateway serves a device and in which term, and returns the current row.
func wantServing(t *testing.T, in *Table, device model.Key, serving gateway.ID, term uint64) Session {
	t.Helper()
	s, ok := in.Serving(device)
	if !ok {
		t.Fatalf("Serving() finds no row, want gateway %v in term %d", serving, term)
	}
	if s.Gateway != serving || s.Term != term {
		t.Errorf("Serving() is gateway %v in term %d, want %v in term %d", s.Gateway, s.Term, serving, term)
	}
	return s
}

// wantCount checks how many devices the i-th gateway serves.
func wantCount(t *testing.T, in *Table, i, want int) {
	t.Helper()
	if got := in.Count(testNode(i)); got != want {
		t.Errorf("Count(gateway %d) = %d, want %d", i, got, want)
	}
}

// converge lets the tables pull from each other, and fails unless their digests are then equal.
func converge(t testing.TB, all ...*Table) {
	t.Helper()
	for range 3 {
		for _, a := range all {
			for _, b := range all {
				if a != b {
					pull(t, a, b)
				}
			}
		}
	}
	for _, s := range all[1:] {
		if !bytes.Equal(s.Digest(), all[0].Digest()) {
			t.Fatal("tables do not converge")
		}
	}
}

// answers returns all answers of a table as text.
func answers(s *Table, devices, nodes int) string {
	var b bytes.Buffer
	for i := range devices {
		o, ok := s.Serving(testKey(i))
		r, x := s.Timestamps(testKey(i))
		fmt.Fprintln(&b, i, ok, o.Gateway, o.Term, o.Released, o.Handshake, r, x)
	}
	for i := range nodes {
		fmt.Fprintln(&b, s.Count(testNode(i)), len(s.ServedBy(testNode(i))))
	}
	fmt.Fprintln(&b, len(slices.Collect(s.Served())))
	return b.String()
}

// checkIndexes fails unless the counters and lists match Serving.
func checkIndexes(t testing.TB, s *Table) {
	t.Helper()
	want := map[gateway.ID]int{}
	for k := range s.devices.Keys() {
		if o, ok := s.Serving(k); ok {
			want[o.Gateway]++
		}
	}
	total := 0
	for n := range s.newest {
		if s.Count(n) != want[n] || len(s.ServedBy(n)) != want[n] {
			t.Fatalf("node %v: count %d, served %d, want %d", n, s.Count(n), len(s.ServedBy(n)), want[n])
		}
		total += want[n]
	}
	if got := len(slices.Collect(s.Served())); got != total {
		t.Fatalf("%d served, want %d", got, total)
	}
	for i, r := range s.indices.All() {
		if s.rowOf(r.writer, r.device) != r {
			t.Fatalf("index %d leads to a removed row", i)
		}
		if r.index != i && r.previousIndex != i {
			t.Fatalf("index %d leads to a device without it", i)
		}
	}
	for at, c := range s.writers {
		last := uint64(0)
		n := 0
		for r := c.first; r != nil; r = r.next {
			if r.seq <= last || s.rowOf(c, r.device) != r {
				t.Fatalf("the list of the rows of writer %v is not in order, or has a row that its map lacks", at)
			}
			last = r.seq
			n++
		}
		devices := slices.DeleteFunc(slices.Collect(s.devices.Keys()), func(k model.Key) bool { return s.rowOf(c, k) == nil })
		if n != len(devices) {
			t.Fatalf("the list of writer %v has %d rows, want one for each of its %d devices", at, n, len(devices))
		}
		if c.last != nil && c.last.seq != last {
			t.Fatalf("the last row of writer %v has seq %d, want the %d at the end of its list", at, c.last.seq, last)
		}
	}
}

// A row reaches the peer and its subscribers, and the row with the greatest term counts until it is released.
func TestSessions(t *testing.T) {
	a, b := table(0, 1), table(1, 1)
	var told []Session
	b.Subscribe(func(rows []Session) { told = append(told, rows...) })
	s := session(0, 5)
	s.Received = tai(3)
	s.Sent = tai(4)
	a.Put(s)
	select {
	case <-a.Changed():
	default:
		t.Error("Changed() has not fired after Put")
	}
	pull(t, b, a)
	want := s
	want.Gateway = testNode(0)
	if got, ok := b.Serving(testKey(0)); !ok || got != want {
		t.Errorf("at the peer, Serving() = %+v, want %+v", got, want)
	}
	if !slices.Equal(told, []Session{want}) {
		t.Errorf("the subscriber has got %+v, want only %+v", told, want)
	}

	// With equal terms, the greater ID wins. A greater term takes over.
	b.Put(session(0, 5))
	wantServing(t, b, testKey(0), testNode(1), 5)
	converge(t, a, b)
	s.Term = 6
	a.Put(s)
	converge(t, a, b)
	wantServing(t, b, testKey(0), testNode(0), 6)
	wantCount(t, b, 0, 1)
	wantCount(t, b, 1, 0)

	// After its serving gateway released it, no gateway serves the device, not even the previous serving gateway.
	told = nil
	s.Released = true
	a.Put(s)
	converge(t, a, b)
	if got, ok := b.Serving(testKey(0)); ok {
		t.Errorf("after the release, Serving() = %+v, want none", got)
	}
	wantCount(t, b, 0, 0)
	want = s
	want.Gateway = testNode(0)
	if !slices.Equal(told, []Session{want}) {
		t.Errorf("after the release, the subscriber has got %+v, want only %+v", told, want)
	}
	if received, sent := b.Timestamps(testKey(0)); received.Timestamp != tai(3) || sent != tai(4) {
		t.Errorf("Timestamps() = %x, %x, want %x, %x", received.Timestamp, sent, tai(3), tai(4))
	}
	checkIndexes(t, a)
	checkIndexes(t, b)
}

// TestRestartedServingGateway: after a restart a gateway serves nothing of its earlier run, on all gateways, even before it
// has sessions. Handshake timestamps stay.
func TestRestartedServingGateway(t *testing.T) {
	a, b := table(0, 1), table(1, 1)
	for i := range 5 {
		s := session(i, 5)
		s.Received = tai(byte(i + 1))
		a.Put(s)
	}
	converge(t, a, b)
	var told []Session
	b.Subscribe(func(rows []Session) { told = append(told, rows...) })
	a = table(0, 2)
	late := table(2, 1)
	converge(t, a, b, late)
	for i, s := range []*Table{a, b, late} {
		if n := s.Count(testNode(0)); n != 0 {
			t.Errorf("table %d: %d sessions of a process that is gone", i, n)
		}
		if r, _ := s.Timestamps(testKey(4)); r.Timestamp != tai(5) {
			t.Errorf("table %d: the received timestamp is %x, want %x", i, r.Timestamp, tai(5))
		}
		checkIndexes(t, s)
	}
	if len(told) != 5 || !told[0].Released {
		t.Errorf("the subscriber has got %+v, want 5 released rows", told)
	}
	a.Put(session(0, 1)) // lower than in the earlier run, which does not count
	converge(t, a, b, late)
	wantServing(t, b, testKey(0), testNode(0), 1)
}

// TestEarlierRunAhead: a gateway that finds a later run of its own raises its incarnation above it.
func TestEarlierRunAhead(t *testing.T) {
	old, peer := table(0, 100), table(1, 1)
	old.Put(session(0, 5))
	converge(t, old, peer)
	now := table(0, 50)
	now.Put(session(1, 6))
	converge(t, now, peer)
	if o, ok := peer.Serving(testKey(1)); !ok || o.Gateway != testNode(0) {
		t.Error("the running process does not serve its session")
	}
	if _, ok := peer.Serving(testKey(0)); ok {
		t.Error("the process that is gone serves a session")
	}
	checkIndexes(t, now)
	checkIndexes(t, peer)
}

// A gateway that was restored from a snapshot numbers its rows as it has done before.
func TestRenewAfterRestore(t *testing.T) {
	lost, restored, peer := table(1, 5), table(1, 5), table(2, 1)
	for device := range 3 {
		lost.confirm(session(device, 0), 10)
	}
	converge(t, lost, peer)
	restored.Renew(0)
	restored.confirm(session(7, 0), 20)
	converge(t, restored, peer)
	if _, served := peer.Serving(session(7, 0).Device); !served {
		t.Error("the peer has ignored the restored gateway's new row")
	}
	if answers(peer, 8, 3) != answers(restored, 8, 3) {
		t.Errorf("the peer has\n%s\nand the restored gateway has\n%s", answers(peer, 8, 3), answers(restored, 8, 3))
	}
}

// The devices of a gateway keep their serving gateway while its renewed rows arrive in parts, also at a gateway that learns them
// second hand.
func TestRenewKeepsServingGatewaysBetweenParts(t *testing.T) {
	const devices = 2*maxRows + 1
	serving, peer, third := table(1, 5), table(2, 1), table(3, 1)
	for device := range devices {
		serving.confirm(session(device, 0), 10)
	}
	converge(t, serving, peer, third)
	serving.Renew(0)
	for part, err := range serving.Delta(peer.Digest()) {
		check(t, err)
		_, err = peer.Merge(part)
		check(t, err)
		pull(t, peer, third)
		pull(t, third, peer)
		for _, s := range []*Table{peer, third} {
			if n := len(s.ServedBy(testNode(1))); n != devices {
				t.Fatalf("the gateway serves %d devices, want %d", n, devices)
			}
			checkIndexes(t, s)
		}
	}
	serving.confirm(session(devices, 0), 20)
	converge(t, serving, peer, third)
	if n := third.Count(testNode(1)); n != devices+1 {
		t.Errorf("in the end the gateway serves %d devices, want %d", n, devices+1)
	}
}

// A gateway dies between two parts of its new run. Another peer has had an earlier state of that run as a whole.
func TestUnfinishedRunConverges(t *testing.T) {
	earlier, serving, peer, third := table(1, 5), table(1, 6), table(2, 1), table(3, 1)
	earlier.confirm(session(0, 0), 10)
	converge(t, earlier, peer, third)
	converge(t, serving, third)
	for device := range maxRows + 1 {
		serving.confirm(session(device+1, 0), 20)
	}
	for part := range serving.Delta(peer.Digest()) {
		if _, err := peer.Merge(part); err != nil {
			t.Fatal(err)
		}
		break
	}
	converge(t, peer, third)
	if a, b := answers(peer, 4, 4), answers(third, 4, 4); a != b {
		t.Errorf("one peer has\n%s\nand the other has\n%s", a, b)
	}
}

// Neither a crash loop nor many former gateways stop the replication of a gateway that has run since before them.
func TestMoreWritersThanADigestHolds(t *testing.T) {
	steady, peer := table(0, 1), table(1, 1)
	for i := range maxWriters + 1 {
		crashed := table(2, uint64(10+i))
		crashed.Put(session(0, uint64(10+i)))
		for _, from := range []*Table{crashed, table(3+i, uint64(10+i))} {
			for part := range from.Delta(nil) {
				if _, err := steady.Merge(part); err != nil {
					t.Fatal(err)
				}
			}
		}
	}
	steady.Put(session(1, 5))
	converge(t, steady, peer)
	for device := range 2 {
		want, _ := steady.Serving(session(device, 0).Device)
		if got, ok := peer.Serving(want.Device); !ok || got != want {
			t.Errorf("device %d has the session %+v, want %+v", device, got, want)
		}
	}
}

// TestExpired: expired rows do not come back from gateways that still have them.
func TestExpired(t *testing.T) {
	a, b, c := table(0, 1), table(1, 1), table(2, 1)
	for i := range 4 {
		s := session(i, 5)
		s.Handshake = wallStart.Add(time.Duration(i) * time.Minute)
		s.Released = i == 1
		a.Put(s)
	}
	converge(t, a, b, c)
	a2 := table(0, 2)
	converge(t, a2, b, c)
	cut := wallStart.Add(2 * time.Minute)
	b.Expire(cut)
	for range 3 {
		pull(t, b, c)
		pull(t, c, b)
	}
	if n := b.devices.Len(); n != 2 {
		t.Errorf("after Expire and further pulls, the table has %d devices, want the 2 newer ones", n)
	}
	b.Expire(cut.Add(time.Hour))
	for range 3 {
		pull(t, b, c)
	}
	if n := b.devices.Len(); n != 0 {
		t.Errorf("%d expired devices have come back from a peer", n)
	}
	for _, s := range []*Table{c, a2} {
		s.Expire(cut.Add(time.Hour))
	}
	for _, s := range []*Table{a2, b, c} {
		s.Expire(cut.Add(time.Hour))
	}
	converge(t, a2, b, c)
	if n := len(b.writers); n != 3 {
		t.Errorf("the table keeps %d writers, want the latest run of each of the 3 gateways", n)
	}
	// New gateways do not get expired rows, and one that was away too long does not bring any back.
	late := table(3, 1)
	pull(t, late, b)
	if late.devices.Len() != 0 {
		t.Error("a newcomer got what is forgotten")
	}
	pull(t, b, a)
	if b.devices.Len() != 0 {
		t.Error("a table that was away brought back what is forgotten")
	}
	checkIndexes(t, b)
}

// A cutoff in the future, from a wrong date, ends with the next call of Expire.
func TestExpireForgetsItsCutoff(t *testing.T) {
	a, b := table(0, 1), table(1, 1)
	b.Expire(wallStart.AddDate(1, 0, 0))
	b.Expire(wallStart.Add(-time.Hour))
	s := session(0, 5)
	s.Handshake = wallStart
	a.Put(s)
	pull(t, b, a)
	if _, ok := b.Serving(s.Device); !ok {
		t.Error("a current row was ignored")
	}
}

// TestSessionLaws merges the parts of several tables in any order, number and grouping, with some missing at first.
// The result is always the same.
func TestSessionLaws(t *testing.T) {
	const devices, nodes = 4, 3
	seeded.Check(t, func(t *rapid.T) {
		var all [][]byte
		writers := map[writer]*Table{}
		for range rapid.IntRange(1, 20).Draw(t, "writes") {
			at := writer{testNode(rapid.IntRange(0, nodes-1).Draw(t, "node")), rapid.Uint64Range(1, 2).Draw(t, "incarnation")}
			w := writers[at]
			if w == nil {
				w = NewTable(at.node, at.incarnation, quiet)
				writers[at] = w
			}
			before := w.Digest()
			s := session(rapid.IntRange(0, devices-1).Draw(t, "device"), rapid.Uint64Range(1, 4).Draw(t, "term"))
			s.Released = rapid.Bool().Draw(t, "released")
			s.Received = tai(rapid.Byte().Draw(t, "received"))
			w.Put(s)
			for p, err := range w.Delta(before) {
				if err != nil {
					t.Fatal(err)
				}
				all = append(all, p)
			}
			if rapid.Bool().Draw(t, "whole") {
				for p := range w.Delta(nil) {
					all = append(all, p)
				}
			}
		}
		merge := func(parts [][]byte) *Table {
			s := table(99, 1)
			for _, p := range parts {
				if _, err := s.Merge(p); err != nil {
					t.Fatal(err)
				}
			}
			// Parts out of order leave the table behind; a pull completes it.
			for _, at := range slices.SortedFunc(maps.Keys(writers), writer.compare) {
				for p := range writers[at].Delta(s.Digest()) {
					if behind, err := s.Merge(p); err != nil || behind {
						t.Fatalf("Merge(a delta for this table) = %t, %v, want false, nil", behind, err)
					}
				}
			}
			return s
		}
		want := merge(all)
		for _, parts := range [][][]byte{
			rapid.Permutation(all).Draw(t, "order"),
			append(slices.Clone(all), all...),
			all[:rapid.IntRange(0, len(all)).Draw(t, "cut")],
		} {
			got := merge(parts)
			if answers(got, devices, nodes) != answers(want, devices, nodes) {
				t.Fatalf("with the parts reordered, repeated or missing at first, the table has\n%s\nwant\n%s", answers(got, devices, nodes), answers(want, devices, nodes))
			}
			if !bytes.Equal(got.Digest(), want.Digest()) {
				t.Fatalf("with the parts reordered, repeated or missing at first, Digest() = %x, want %x", got.Digest(), want.Digest())
			}
		}
	})
}

// TestSessionHistories runs gateways that serve, release, restart, expire rows, lose parts and are cut off. After a
// quiet period, all tables give the same answers.
func TestSessionHistories(t *testing.T) {
	const devices, nodes = 12, 4
	for seed := range uint64(testenv.Size(30, 200)) {
		rnd := rand.New(rand.NewPCG(seed, 2))
		all := make([]*Table, nodes)
		for i := range all {
			all[i] = table(i, 1)
		}
		now := wallStart
		term := uint64(1)
		for range 200 {
			i := rnd.IntN(nodes)
			switch rnd.IntN(12) {
			case 0:
				all[i] = table(i, all[i].self.incarnation+1)
			case 1:
				all[i].Expire(now.Add(-time.Minute))
			case 2, 3, 4, 5:
				now = now.Add(time.Second)
				term++
				s := session(rnd.IntN(devices), term-uint64(rnd.IntN(2)))
				s.Handshake = now
				s.Released = rnd.IntN(4) == 0
				all[i].Put(s)
			default:
				j := rnd.IntN(nodes)
				for _, p := range parts(t, all[j], all[i].Digest()) {
					for range rnd.IntN(3) {
						_, err := all[i].Merge(p)
						check(t, err)
					}
				}
			}
			checkIndexes(t, all[i])
		}
		for range 2 {
			for _, s := range all {
				s.Expire(now.Add(-time.Minute))
			}
			converge(t, all...)
		}
		for i, s := range all {
			if answers(s, devices, nodes) != answers(all[0], devices, nodes) {
				t.Fatalf("seed %d: table %d has\n%s\nwant\n%s", seed, i, answers(s, devices, nodes), answers(all[0], devices, nodes))
			}
		}
	}
}

// TestManySessions splits a large table into parts, and is behind when one is lost.
func TestManySessions(t *testing.T) {
	a := table(0, 1)
	for i := range 5000 {
		s := session(0, uint64(i)+1)
		s.Device = model.Key{byte(i), byte(i >> 8)}
		a.Put(s)
	}
	ps := parts(t, a, nil)
	if len(ps) < 5 {
		t.Fatalf("the delta has %d parts, want at least 5", len(ps))
	}
	b := table(1, 1)
	behind := false
	for i, p := range ps {
		if i == 2 {
			continue
		}
		x, err := b.Merge(p)
		check(t, err)
		behind = behind || x
	}
	if !behind {
		t.Error("a part is lost, but no Merge reports missing rows")
	}
	if pull(t, b, a) {
		t.Error("Merge(a delta for this table) reports missing rows")
	}
	wantCount(t, b, 0, 5000)
	pull(t, a, b)
	if n := len(parts(t, a, b.Digest())); n > 0 {
		t.Errorf("the delta for an equal table has %d parts, want none", n)
	}
}

func FuzzSessionMerge(f *testing.F) {
	a := table(0, 1)
	s := session(0, 1)
	s.Received = tai(1)
	a.Put(s)
	a.Put(session(1, 2))
	for p := range a.Delta(nil) {
		f.Add(p)
	}
	f.Add([]byte{0x80})
	f.Fuzz(func(t *testing.T, b []byte) {
		s := table(1, 1)
		s.Put(session(1, 1))
		if _, err := s.Merge(b); err != nil {
			if !errors.Is(err, ErrInvalidPart) {
				t.Fatalf("Merge() = %v, want nil or ErrInvalidPart", err)
			}
			return
		}
		checkIndexes(t, s)
		other := table(2, 1)
		pull(t, other, s)
	})
}

func FuzzSessionDigest(f *testing.F) {
	a := table(0, 1)
	a.Put(session(0, 1))
	f.Add(a.Digest())
	f.Add([]byte{})
	f.Fuzz(func(t *testing.T, b []byte) {
		for p, err := range a.Delta(b) {
			if err != nil {
				if !errors.Is(err, ErrInvalidPart) {
					t.Fatalf("Delta() yields the error %v, want nil or ErrInvalidPart", err)
				}
				continue
			}
			if _, err := decodeSessionPart(p); err != nil {
				t.Fatal(err)
			}
		}
	})
}

// A confirmation wins even if its stamp is older than known terms, since another gateway's clock may be
// fast.
func TestConfirmOvertakes(t *testing.T) {
	a, b := NewTable(gateway.ID{1}, 1, nil), NewTable(gateway.ID{2}, 1, nil)
	at := time.UnixMilli(1000)
	k := model.Key{7}
	b.Put(Session{Device: k, Term: 1 << 40, Handshake: at})
	for part, err := range b.Delta(nil) {
		if err != nil {
			t.Fatal(err)
		}
		if _, err := a.Merge(part); err != nil {
			t.Fatal(err)
		}
	}
	if _, ok := a.Own(k); ok {
		t.Fatal("Own() returns another gateway's row")
	}
	a.confirm(Session{Device: k, Handshake: at}, 5)
	wantServing(t, a, k, gateway.ID{1}, 1<<40+1)
	if s, ok := a.Own(k); !ok || s.Term != 1<<40+1 {
		t.Fatalf("Own() = %+v, %t, want a term just above the other gateway's", s, ok)
	}

	// A stamp that is great enough is the term.
	a.confirm(Session{Device: k, Handshake: at}, 1<<41)
	wantServing(t, a, k, gateway.ID{1}, 1<<41)
}
