package poll

import (
	"encoding/binary"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"
	"unsafe"
)

// pipeGroup is a Group of pipes that carry numbers of eight bytes.
type pipeGroup struct {
	*Group
	writers []*os.File
	values  []uint64 // the last number that each member has read
}

func newPipeGroup(t *testing.T, n int) *pipeGroup {
	g := &pipeGroup{values: make([]uint64, n)}
	var conns []syscall.RawConn
	for range n {
		_, r, w := pipe(t, nil)
		raw, err := r.SyscallConn()
		if err != nil {
			t.Fatal(err)
		}
		conns = append(conns, raw)
		g.writers = append(g.writers, w)
	}
	g.Group = NewGroup(conns)
	t.Cleanup(g.Close)
	for i := range n {
		g.Member(i, func(fd uintptr) (int, int, bool) {
			_, errno := Call(syscall.SYS_READ, fd, unsafe.Pointer(&g.values[i]), 8, 0)
			return 1, 8, errno == 0
		})
	}
	return g
}

func (g *pipeGroup) write(i int, value uint64) error {
	return binary.Write(g.writers[i], binary.NativeEndian, value)
}

func (g *pipeGroup) ranges() (lengths []int) {
	for _, m := range g.members {
		lengths = append(lengths, int(m.owned.Load()))
	}
	return lengths
}

func TestGroupFollowsTheLoad(t *testing.T) {
	g := newPipeGroup(t, 5)
	var now time.Duration
	for _, step := range []struct {
		name     string
		percents []int // of the time that each member works
		want     []int
	}{
		{"light load", []int{60, 0, 0, 0, 0}, []int{5, 0, 0, 0, 0}},
		{"member 0 is busy", []int{70, 0, 0, 0, 0}, []int{3, 0, 0, 2, 0}},
		{"too much for one member", []int{30, 0, 0, 30, 0}, []int{3, 0, 0, 2, 0}},
		{"member 3 is busy", []int{30, 0, 0, 90, 0}, []int{3, 0, 0, 1, 1}},
		{"one descriptor is not split", []int{0, 0, 0, 90, 0}, []int{3, 0, 0, 1, 1}},
		{"members 3 and 4 have little work", []int{60, 0, 0, 20, 20}, []int{3, 0, 0, 2, 0}},
		{"all have little work", []int{20, 0, 0, 20, 0}, []int{5, 0, 0, 0, 0}},
	} {
		now += mergePeriod
		for i, m := range g.members {
			m.busy.Add(int64(mergePeriod) * int64(step.percents[i]) / 100)
		}
		for _, m := range g.members {
			m.balance(m.usageAt(now))
		}
		if got := g.ranges(); !slices.Equal(got, step.want) {
			t.Fatalf("%s: the members read %v descriptors, want %v", step.name, got, step.want)
		}
	}
}

func TestBlockedMemberGetsNoDescriptors(t *testing.T) {
	g := newPipeGroup(t, minGroup)
	g.members[0].split()
	g.members[0].awake.Store(1) // member 0 has been working since the start, and never waits again
	for period := range time.Duration(5) {
		g.members[2].balance(usage{at: period * mergePeriod})
	}
	if got, want := g.ranges(), []int{2, 0, 2, 0}; !slices.Equal(got, want) {
		t.Errorf("the members read %v descriptors, want %v", got, want)
	}
}

// The reader of a TUN queue recognizes a flood only if Try goes on until the queue is empty.
func TestFloodedDescriptorGetsItsOwnMember(t *testing.T) {
	const turn = turnBytes / minReadBytes
	g := newPipeGroup(t, 8)
	for range 4 * turn {
		g.write(2, 0)
	}
	readAll := func(m *Member) (reads int) {
		m.short.at = 1 << 62 // no split for the time that this takes
		for ok := m.Wait() == nil; ok; ok, _ = m.Try() {
			reads++
		}
		return reads
	}
	if n := readAll(g.members[0]); n != turn {
		t.Fatalf("member 0 has read %d times in a row, want %d", n, turn)
	}
	g.write(1, 0)
	readAll(g.members[0])
	if got, want := g.ranges(), []int{2, 0, 1, 5, 0, 0, 0, 0}; !slices.Equal(got, want) {
		t.Fatalf("the members read %v descriptors, want %v", got, want)
	}
	if n := readAll(g.members[2]); n != 3*turn {
		t.Errorf("member 2 has read %d times in a row, want %d", n, 3*turn)
	}
}

// Each member finishes slowly with what it has read, so that descriptors move while their pipes hold more.
func TestGroupKeepsTheOrderOfEachDescriptor(t *testing.T) {
	const descriptors, each = 8, 50
	g := newPipeGroup(t, descriptors)
	for value := range uint64(each) {
		for i := range descriptors {
			g.write(i, value)
		}
	}
	var next [descriptors]atomic.Uint64
	var workers [descriptors]atomic.Bool
	var left atomic.Int64
	left.Store(descriptors * each)
	var wg sync.WaitGroup
	for i, m := range g.members {
		wg.Go(func() {
			for m.Wait() == nil {
				workers[i].Store(true)
				time.Sleep(time.Duration(descriptors-i) * 200 * time.Microsecond)
				if want := next[m.Current()].Add(1) - 1; g.values[i] != want {
					t.Errorf("descriptor %d delivers the number %d, want %d", m.Current(), g.values[i], want)
				}
				if left.Add(-1) == 0 {
					g.Close()
				}
			}
		})
	}
	defer time.AfterFunc(time.Minute, g.Close).Stop()
	wg.Wait()
	if n := left.Load(); n != 0 {
		t.Errorf("%d numbers were not read", n)
	}
	if !workers[descriptors/2].Load() {
		t.Error("the busy member has passed no descriptor on")
	}
}

func TestSmallGroupReadsEachDescriptorAlone(t *testing.T) {
	g := newPipeGroup(t, minGroup-1)
	for i, m := range g.members {
		g.write(i, 7)
		if err := m.Wait(); err != nil {
			t.Fatal(err)
		}
		if g.values[i] != 7 {
			t.Errorf("member %d has not read its descriptor", i)
		}
		if ok, _ := m.Try(); ok {
			t.Errorf("member %d has read an empty pipe", i)
		}
	}
}

func TestInterruptEndsOneWait(t *testing.T) {
	s, err := NewSet()
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	_, r, w := pipe(t, nil)
	if err := s.Add(r.Fd(), 7); err != nil {
		t.Fatal(err)
	}
	s.Interrupt()
	if err := s.Wait(); err != nil {
		t.Fatal(err)
	}
	time.AfterFunc(time.Millisecond, func() { w.Write([]byte{0}) })
	if err := s.Wait(); err != nil {
		t.Fatal(err)
	}
	if id, _ := s.Next(); id != 7 {
		t.Errorf("the second wait has ended with the descriptor %d, want 7", id)
	}
}
