package problem

import (
	"bytes"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
	"unicode/utf8"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/peers"
)

func newTable(id byte) *Table {
	return New(Config{
		Self:     gateway.ID{id},
		Peers:    &peers.Tracker{Now: time.Now},
		Log:      slog.New(slog.DiscardHandler),
		Departed: func(gateway.ID) bool { return false },
	})
}

func TestCountersDoNotReplicateAtEachChange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		table := newTable(1)
		dropped := 0
		blocked := false
		table.Watch(Gateway, func() []api.Check {
			return append(FirewallBlocks.If(blocked, "", "blocked"), FlowLimit.New(fmt.Sprint(dropped), ""))
		})
		refresh := func() (published bool) {
			before := table.Board().Digest()
			table.Refresh()
			return !bytes.Equal(before, table.Board().Digest())
		}
		published := 0
		for dropped = range 150 {
			if refresh() {
				published++
			}
			time.Sleep(time.Second)
		}
		if published != 3 {
			t.Errorf("published %d times in 150 s, want 3", published)
		}
		blocked = true
		if !refresh() {
			t.Error("a new problem is not published at once")
		}
		time.Sleep(time.Hour)
		if refresh() {
			t.Error("published without a change")
		}
	})
}

// The most that a gateway can report must arrive, and count only over a synced link.
func TestPeers(t *testing.T) {
	a, b := newTable(1), newTable(2)
	long := strings.Repeat("é", 2*maxText)
	b.Watch(Gateway, func() (all []api.Check) {
		for _, k := range Kinds() {
			all = append(all, slices.Repeat([]api.Check{k.About(long, long, long)}, 20)...)
		}
		return all
	})
	member := mesh.Member{ID: gateway.ID{2}, Key: make([]byte, 32), Status: mesh.Alive, Linked: true, Synced: true}
	a.cfg.Peers.Observe(mesh.Event{Kind: mesh.Synced, Member: member})
	if got := a.Peers(); len(got) != 0 {
		t.Errorf("before anything has arrived, Peers() = %v, want nothing", got)
	}
	b.Refresh()
	for part := range b.Board().Delta(nil) {
		if _, err := a.Board().Merge(part); err != nil {
			t.Fatal(err)
		}
	}
	got := a.Peers()[member.ID]
	if len(got) != maxRows {
		t.Fatalf("%d rows have arrived, want %d", len(got), maxRows)
	}
	if got[0].Result != api.Fail {
		t.Errorf("the first row has the result %v, want a critical problem first", got[0].Result)
	}
	if text, want := got[maxOfKind].Text, "12 more"; !strings.HasPrefix(text, want) {
		t.Errorf("of 20 problems of one kind, row %d says %.100q, want the prefix %q", maxOfKind, text, want)
	}

	member.Synced = false
	a.cfg.Peers.Observe(mesh.Event{Kind: mesh.Up, Member: member})
	if len(a.Peers()) != 0 {
		t.Error("the rows of an earlier link count")
	}
}

// The depth decides whether costly checks are left out, come from the cache, or run. Results of probes expire.
func TestDepths(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		table := newTable(1)
		scans := 0 // runs of the costly check
		table.Watch(Gateway, func() []api.Check { return []api.Check{{Name: "undeclared", Result: api.Warn}} })
		table.WatchCostly(func() []api.Check { scans++; return OldKeys.If(true, "", "old") })
		table.SetProbed([]api.Check{MulticastFails.New("none", "")})
		want := func(depth Depth, codes string, wantScans int) {
			t.Helper()
			var got []string
			for _, c := range table.Checks(depth) {
				got = append(got, c.Name)
			}
			if strings.Join(got, " ") != codes {
				t.Errorf("Checks(%v) = %v, want %s", depth, got, codes)
			}
			if scans != wantScans {
				t.Errorf("after Checks(%v), the costly check has run %d times, want %d", depth, scans, wantScans)
			}
		}
		want(Own, "check-failed multicast-fails", 0)
		want(Background, "check-failed multicast-fails old-keys", 1)
		time.Sleep(probedAge)
		want(Background, "check-failed old-keys", 1)
		want(Fresh, "check-failed old-keys", 2)
		time.Sleep(costlyAge)
		want(Background, "check-failed old-keys", 3)
	})
}

func FuzzRows(f *testing.F) {
	for _, n := range []int{1, maxRows + 1} {
		seed, _ := cbor.Marshal(slices.Repeat([]api.Check{{Result: api.Warn, Text: "a\n\x1b" + strings.Repeat("é", maxText)}}, n))
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		all, _ := mesh.Decode[rows](b)
		if len(all) > maxRows {
			t.Errorf("Decode accepts %d rows, want at most %d", len(all), maxRows)
		}
		for _, c := range all {
			if c.Result == api.OK {
				t.Errorf("Decode accepts %+v, which is no problem", c)
			}
			if text := c.Name + c.Subject + c.Text + c.Hint; strings.ContainsAny(text, "\n\x1b") || !utf8.ValidString(text) {
				t.Errorf("Decode accepts %q, want one line of printable UTF-8", text)
			}
			if len(c.Text) > maxText {
				t.Errorf("Decode accepts a text of %d bytes, want at most %d", len(c.Text), maxText)
			}
		}
	})
}

// While the disk has a fault, readers get that problem, and the last results of the checks that hang.
func TestChecksThatHangOnTheDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		table := newTable(1)
		var faulty atomic.Bool
		var started atomic.Int32
		answers := make(chan struct{})
		onDisk := func(k *Kind) Check {
			return func() []api.Check {
				started.Add(1)
				if faulty.Load() {
					<-answers
				}
				return []api.Check{k.New("", "")}
			}
		}
		table.Watch(Gateway, onDisk(CPU))
		table.Watch(Cluster, onDisk(OldKeys))
		table.WatchDiskFault(func() []api.Check { return DiskFault.If(faulty.Load(), "", "hangs") })
		want := func(kinds ...*Kind) {
			t.Helper()
			got := table.Checks(Fresh)
			if !slices.EqualFunc(kinds, got, (*Kind).Is) {
				var codes []string
				for _, k := range kinds {
					codes = append(codes, k.Code)
				}
				t.Errorf("Checks(Fresh) = %+v, want %v", got, codes)
			}
		}
		want(CPU, OldKeys)
		faulty.Store(true)
		began := time.Now()
		for range 10 {
			want(DiskFault, CPU, OldKeys)
		}
		if took := time.Since(began); took > time.Second {
			t.Errorf("the readers have waited for %v, want at most 1s", took)
		}
		if n := started.Load(); n != 4 {
			t.Errorf("%d checks were started, want 2 that have ended and 2 that hang", n)
		}
		if published, _ := table.board.Of(table.cfg.Self); !slices.ContainsFunc(published, DiskFault.Is) {
			t.Errorf("the other gateways see %+v, want the fault of the disk", published)
		}
		faulty.Store(false)
		close(answers)
		synctest.Wait()
		want(CPU, OldKeys)
		if n := started.Load(); n != 6 {
			t.Errorf("%d checks were started after the disk has answered, want 6", n)
		}
	})
}
