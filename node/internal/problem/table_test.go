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
	return New(Config{Self: gateway.ID{id}, Peers: &peers.Tracker{Now: time.Now}, Log: slog.New(slog.DiscardHandler), Departed: func(gateway.ID) bool { return false }})
}

func TestCountersDoNotReplicateAtEachChange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		table := newTable(1)
		dropped := 0
		blocked := false
		table.Watch(Gateway, func() []api.Check {
			return append(FirewallBlocks.If(blocked, "", "blocked"), FlowLimit.New(fmt.Sprint(dropped), ""))
		})
		publishes := func() bool {
			before := table.Board().Digest()
			table.Refresh()
			return !bytes.Equal(before, table.Board().Digest())
		}
		published := 0
		for dropped = range 150 {
			if publishes() {
				published++
			}
			time.Sleep(time.Second)
		}
		if published != 3 {
			t.Errorf("published %d times in 150 s, want 3", published)
		}
		blocked = true
		if !publishes() {
			t.Error("a new problem is not published at once")
		}
		time.Sleep(time.Hour)
		if publishes() {
			t.Error("published without a change")
		}
	})
}

// The most that a gateway can report must arrive, and count only over a synced link.
func TestPeers(t *testing.T) {
	a, b, long := newTable(1), newTable(2), strings.Repeat("é", 2*maxText)
	b.Watch(Gateway, func() (all []api.Check) {
		for _, k := range Kinds() {
			all = append(all, slices.Repeat([]api.Check{k.About(long, long, long)}, 20)...)
		}
		return all
	})
	member := mesh.Member{ID: gateway.ID{2}, Key: make([]byte, 32), Status: mesh.Alive, Linked: true, Synced: true}
	a.cfg.Peers.Observe(mesh.Event{Kind: mesh.Synced, Member: member})
	if got := a.Peers(); len(got) != 0 {
		t.Errorf("known before anything has arrived: %v", got)
	}
	b.Refresh()
	for part := range b.Board().Delta(nil) {
		if _, err := a.Board().Merge(part); err != nil {
			t.Fatal(err)
		}
	}
	if got := a.Peers()[member.ID]; len(got) != maxRows || got[0].Result != api.Fail || !strings.HasPrefix(got[maxOfKind].Text, "12 more") {
		t.Errorf("%d rows: %.300v", len(got), got)
	}
	member.Synced = false
	a.cfg.Peers.Observe(mesh.Event{Kind: mesh.Up, Member: member})
	if len(a.Peers()) != 0 {
		t.Error("the rows of an earlier link count")
	}
}

func TestDepths(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		table, scans := newTable(1), 0
		table.Watch(Gateway, func() []api.Check { return []api.Check{{Name: "undeclared", Result: api.Warn}} })
		table.WatchCostly(func() []api.Check { scans++; return OldKeys.If(true, "", "old") })
		table.SetProbed([]api.Check{MulticastFails.New("none", "")})
		want := func(depth Depth, codes string, wantScans int) {
			t.Helper()
			var got []string
			for _, c := range table.Checks(depth) {
				got = append(got, c.Name)
			}
			if strings.Join(got, " ") != codes || scans != wantScans {
				t.Errorf("%v after %d scans", got, scans)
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
		for i, c := range all {
			text := c.Name + c.Subject + c.Text + c.Hint
			if i >= maxRows || c.Result == api.OK || strings.ContainsAny(text, "\n\x1b") || !utf8.ValidString(text) || len(c.Text) > maxText {
				t.Fatalf("%d: %+v", i, c)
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
				if started.Add(1); faulty.Load() {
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
				t.Errorf("got %+v", got)
			}
		}
		want(CPU, OldKeys)
		faulty.Store(true)
		began := time.Now()
		for range 10 {
			want(DiskFault, CPU, OldKeys)
		}
		if took := time.Since(began); took > time.Second {
			t.Errorf("the readers have waited for %v", took)
		}
		if n := started.Load(); n != 4 {
			t.Errorf("%d checks were started, want 2 that have ended and 2 that hang", n)
		}
		if published, _ := table.board.Of(table.cfg.Self); !slices.ContainsFunc(published, DiskFault.Is) {
			t.Errorf("the other gateways see %+v", published)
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
