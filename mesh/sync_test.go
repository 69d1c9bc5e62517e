package mesh_test

import (
	"bytes"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/mesh/meshtest"
)

func TestLargeStateInManyParts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		n.Latency(10*time.Millisecond, 0)
		a := start(t, n, "a", 1)
		for range 4096 { // 16 MiB in 256 parts
			a.state.add(bytes.Repeat([]byte{7}, 4<<10))
		}
		b := start(t, n, "b", 2)
		b.mesh.Connect(addrs(a))
		at := time.Now()
		within(t, 30*time.Second, "synced", func() bool { return b.sees(a).Synced })
		if b.state.total() != 4096 {
			t.Errorf("the peer counts as synced with %d entries, want all 4096", b.state.total())
		}
		t.Log("synced after", time.Since(at))
		time.Sleep(time.Minute)
		if b.state.merges > 256 {
			t.Errorf("%d parts were merged, want each of the 256 once", b.state.merges)
		}
		closeAll(a, b)
	})
}

func TestCutInTheMiddleOfADelta(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		a := start(t, n, "a", 1)
		for range 4096 {
			a.state.add(bytes.Repeat([]byte{7}, 1<<10))
		}
		b := start(t, n, "b", 2)
		var merges atomic.Int32
		b.state.onMerge = func() {
			time.Sleep(time.Millisecond) // like a slow disk
			switch merges.Add(1) {
			case 50:
				n.Break(a.host, b.host)
			case 100:
				n.Cut(hosts(a), hosts(b))
				time.AfterFunc(time.Minute, func() { n.Heal(hosts(a), hosts(b)) })
			}
		}
		b.mesh.Connect(addrs(a))
		within(t, 2*time.Minute, "all there", func() bool { return b.state.total() == 4096 })
		within(t, 10*time.Second, "synced", func() bool { return meshed(a, b) })
		if merges.Load() < 256 {
			t.Errorf("%d parts were merged, want at least all 256", merges.Load())
		}
		closeAll(a, b)
	})
}

// A peer with a slow disk delays no other one and is not taken for dead.
func TestSlowPeerBlocksNobody(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, b, c := startThree(t, meshtest.NewNetwork(1))
		at := time.Now()
		b.state.mu.Lock()
		b.state.onMerge = func() { time.Sleep(20 * time.Second) }
		b.state.mu.Unlock()
		for i := range 100 {
			a.state.add(bytes.Repeat([]byte{byte(i)}, 1000))
			within(t, 50*time.Millisecond, "the change is at the fast peer", func() bool { return c.state.total() == i+1 })
			time.Sleep(100 * time.Millisecond)
		}
		within(t, 10*time.Minute, "all changes are at the slow peer", func() bool { return b.state.total() == 100 })
		if b.state.merges > 40 {
			t.Errorf("the slow peer has got 100 changes in %d parts, want at most 40", b.state.merges)
		}
		for _, g := range []*testGateway{a, b, c} {
			g.wantEvents(0, mesh.Down, nil, at)
		}
		b.state.mu.Lock()
		b.state.onMerge = nil
		b.state.mu.Unlock()
		time.Sleep(time.Minute)
		closeAll(a, b, c)
	})
}

// failingState is a state whose Merge always fails.
type failingState struct {
	*history
	merges atomic.Int32
}

func (s *failingState) Merge([]byte) (bool, error) {
	s.merges.Add(1)
	return true, errors.New("disk full")
}

func TestPeerThatCannotMergeIsNotFlooded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		a := start(t, n, "a", 1)
		a.state.add([]byte("x"))
		s := &failingState{history: newHistory("b")}
		b := start(t, n, "b", 2, func(c *mesh.Config) { c.States = map[string]mesh.State{"config": s} })
		b.mesh.Connect(addrs(a))
		time.Sleep(10 * time.Minute)
		if k := s.merges.Load(); k < 50 || k > 400 {
			t.Errorf("the delta was sent %d times in ten minutes, want 50 to 400", k)
		}
		closeAll(a, b)
	})
}

// States that only one side has are ignored; the others are synchronized.
func TestStatesOfAnotherVersion(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		extra := func(c *mesh.Config) {
			c.States = map[string]mesh.State{"config": c.States["config"], "new": newHistory("new")}
		}
		a, b := start(t, n, "a", 1), start(t, n, "b", 2, extra)
		b.mesh.Connect(addrs(a))
		within(t, time.Second, "synced", func() bool { return meshed(a, b) })
		a.state.add([]byte("x"))
		b.state.add([]byte("y"))
		within(t, time.Second, "the same", func() bool { return a.state.total() == 2 && equal(a.state, b.state) })
		closeAll(a, b)
	})
}

// A small state does not wait until a large one is transferred.
func TestSmallStateOvertakesALargeOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		small := map[string]*history{}
		with := func(c *mesh.Config) {
			s := newHistory(c.Name)
			small[c.Name] = s
			c.States = map[string]mesh.State{"config": c.States["config"], "sessions": s}
		}
		a, b := start(t, n, "a", 1, with), start(t, n, "b", 2, with)
		for range 4096 {
			a.state.add(bytes.Repeat([]byte{7}, 4<<10))
		}
		b.state.onMerge = func() { time.Sleep(20 * time.Millisecond) }
		b.mesh.Connect(addrs(a))
		within(t, 5*time.Second, "begun", func() bool { return b.state.total() > 100 })
		small["a"].add([]byte("x"))
		within(t, 2*time.Second, "overtaken", func() bool { return small["b"].total() == 1 })
		if b.state.total() == 4096 {
			t.Error("the large state was complete before the small state's change arrived")
		}
		within(t, time.Minute, "complete", func() bool { return equal(a.state, b.state) })
		closeAll(a, b)
	})
}

// A stream shares its connection with a state whose merges wait for a disk, and does not wait.
func TestHangingMergeHoldsUpNoStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		boards := map[string]*mesh.Board[int]{}
		author := gateway.ID{1}
		with := func(c *mesh.Config) {
			boards[c.Name] = mesh.NewBoard[int](gateway.ID{byte(len(boards) + 1)})
			c.States = map[string]mesh.State{"config": c.States["config"], "board": boards[c.Name]}
		}
		a, b := start(t, n, "a", 1, with), start(t, n, "b", 2, with)
		b.mesh.Connect(addrs(a))
		within(t, time.Second, "synced", func() bool { return meshed(a, b) })
		answers := make(chan struct{})
		b.state.mu.Lock()
		b.state.onMerge = func() { <-answers }
		b.state.mu.Unlock()
		for i := range 100 {
			a.state.add([]byte{byte(i)})
			time.Sleep(50 * time.Millisecond)
			if err := boards["a"].Set(i); err != nil {
				t.Error(err)
			}
			time.Sleep(50 * time.Millisecond)
			if got, known := boards["b"].Of(author); !known || got != i {
				t.Errorf("the peer's board has %d, want %d", got, i)
				break
			}
		}
		close(answers)
		within(t, time.Second, "merged", func() bool { return equal(a.state, b.state) })
		closeAll(a, b)
	})
}
