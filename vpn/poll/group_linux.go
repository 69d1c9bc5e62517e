package poll

import (
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

const (
	splitPeriod = 5 * time.Millisecond   // a member that works for over two thirds of this time splits its range
	mergePeriod = 100 * time.Millisecond // neighbours that together work for under half of this time merge their ranges

	// A descriptor that delivers turnBytes without becoming empty gets a member of its own. Each read counts as at
	// least minReadBytes.
	turnBytes    = 512 << 10
	minReadBytes = 2 << 10

	minGroup = 4 // with fewer descriptors, a Set costs about as much as it saves
)

// Group spreads descriptors over as few goroutines as their load needs. With a goroutine for each descriptor, a light
// load would wake many threads, each for a few packets.
//
// A group has as many members as descriptors. Each member reads a range of descriptors that begins at its own index,
// or none. At first member 0 reads all. A busy member passes the upper half of its range on, and a member with little
// work returns its range to the member before it. A goroutine that blocks delays its whole range, but gets no more.
//
//	descriptor  0 1 2 3 4 5 6 7
//	member      0 0 0 0 0 0 0 0    light load
//	member      0 0 0 0 4 4 6 7    descriptors 6 and 7 are busy
//
// A member passes descriptors on only in its own call of Wait. So a descriptor's packets stay in order if each
// goroutine finishes with its packets before it calls Wait.
type Group struct {
	conns   []syscall.RawConn
	members []*Member

	mu sync.Mutex // serializes changes of the ranges
}

// Member reads descriptors of a Group. It belongs to one goroutine.
type Member struct {
	group *Group
	index int
	set   *Set         // nil: the member reads just its own descriptor, with alone
	owned atomic.Int32 // length of the range; written under group.mu
	busy  atomic.Int64 // total time that the goroutine has spent between its waits, until the last wait began
	awake atomic.Int64 // when the last wait ended, relative to the variable start; 0: the goroutine waits

	read    ReadFunc
	alone   *Reader
	tryFunc func(fd uintptr) // m.try, cached to avoid an allocation per call
	current int              // the descriptor of the last read
	ok      bool             // the last read has succeeded
	turn    int              // bytes from the current descriptor since it was last empty; at most turnBytes

	short  usage   // of this member, for splitPeriod
	long   usage   // of this member and of before, for mergePeriod
	before *Member // nil: long is not valid
}

// usage is the reading of a counter of busy time.
type usage struct{ at, busy time.Duration }

// NewGroup returns a group for descriptors, which nobody else may read. The caller must call Close when it closes them.
// In a small group, or if the system refuses epoll instances, each member always reads its own descriptor.
func NewGroup(conns []syscall.RawConn) *Group {
	g := &Group{conns: conns}
	for i := range conns {
		g.members = append(g.members, &Member{group: g, index: i, current: i})
	}
	if len(conns) >= minGroup && g.openSets() != nil {
		g.Close()
		for _, m := range g.members {
			m.set = nil
		}
	}
	return g
}

// openSets gives each member a set, and all descriptors to member 0.
func (g *Group) openSets() (err error) {
	for i, m := range g.members {
		if m.set, err = NewSet(); err != nil {
			return err
		}
		if err := g.add(g.members[0], i); err != nil {
			return err
		}
	}
	g.members[0].owned.Store(int32(len(g.conns)))
	return nil
}

// Close makes the members' calls of Wait fail.
func (g *Group) Close() {
	for _, m := range g.members {
		if m.set != nil {
			m.set.Close()
		}
	}
}

// Member returns member i, which calls read. Call it once for each descriptor, and give each member a goroutine.
func (g *Group) Member(i int, read ReadFunc) *Member {
	m := g.members[i]
	m.read = read
	m.tryFunc = m.try
	if m.set == nil {
		m.alone = NewReader(g.conns[i], func(fd uintptr) (packets, bytes int, ok bool) {
			packets, bytes, m.ok = read(fd)
			return packets, bytes, m.ok
		})
	}
	return m
}

// add adds descriptor i to the set of a member.
func (g *Group) add(to *Member, i int) (err error) {
	if closed := g.conns[i].Control(func(fd uintptr) { err = to.set.Add(fd, i) }); closed != nil {
		return closed
	}
	return err
}

// remove undoes add.
func (g *Group) remove(from *Member, i int) {
	_ = g.conns[i].Control(from.set.Remove) // a closed descriptor is in no set
}

// Current returns the index of the descriptor of the last read.
func (m *Member) Current() int { return m.current }

// Wait calls the ReadFunc for the member's readable descriptors in turn, until it returns ok. It fails only if the
// group or a descriptor is closed.
func (m *Member) Wait() error {
	if m.alone != nil {
		return m.alone.Wait()
	}
	for {
		if m.turnIsOver() {
			m.isolate()
		}
		u := m.usageAt(time.Since(start))
		m.awake.Store(0)
		m.busy.Store(int64(u.busy))
		m.balance(u)
		if err := m.set.Wait(); err != nil {
			return err
		}
		m.awake.Store(int64(time.Since(start)))
		m.turn = 0
		if ok, err := m.TryNext(); ok || err != nil {
			return err
		}
	}
}

// Try calls the ReadFunc once for the descriptor of the last read, and reports whether it returned ok. Try returns
// false without a call if it is time for Wait to look at other descriptors. Wait must have been called before.
func (m *Member) Try() (bool, error) {
	if m.alone != nil {
		err := m.alone.Try()
		return m.ok && err == nil, err
	}
	if !m.ok || m.turnIsOver() {
		return false, nil
	}
	err := m.group.conns[m.current].Control(m.tryFunc)
	return m.ok && err == nil, err
}

// TryNext is like Try, for the other descriptors that Wait has found readable.
func (m *Member) TryNext() (bool, error) {
	for m.alone == nil && !m.turnIsOver() {
		i, found := m.set.Next()
		if !found {
			break
		}
		m.current = i
		m.turn = 0
		if err := m.group.conns[i].Control(m.tryFunc); m.ok || err != nil {
			return err == nil, err
		}
	}
	return false, nil
}

func (m *Member) try(fd uintptr) {
	var packets, bytes int
	packets, bytes, m.ok = m.read(fd)
	if !m.ok {
		m.turn = 0
		return
	}
	m.set.Got(packets, bytes)
	m.turn = min(m.turn+max(bytes, minReadBytes), turnBytes)
}

// turnIsOver reports whether the current descriptor keeps the member's other descriptors waiting.
func (m *Member) turnIsOver() bool { return m.turn == turnBytes && m.owned.Load() > 1 }

// usageAt reads the member's counter of busy time. Any goroutine may call it.
func (m *Member) usageAt(now time.Duration) usage {
	u := usage{now, time.Duration(m.busy.Load())}
	if awake := time.Duration(m.awake.Load()); awake != 0 {
		u.busy += now - awake
	}
	return u
}

// balance splits or returns the member's range if its load calls for that.
func (m *Member) balance(u usage) {
	if period := u.at - m.short.at; period >= splitPeriod {
		if u.busy-m.short.busy > period*2/3 {
			m.split()
		}
		m.short = u
	}
	if m.index == 0 || m.owned.Load() == 0 {
		return
	}
	if m.before == nil || u.at-m.long.at >= mergePeriod {
		m.mergeIfIdle(u)
	}
}

// split passes the upper half of the member's range to the member at which that half begins.
func (m *Member) split() {
	m.group.mu.Lock()
	defer m.group.mu.Unlock()
	owned := int(m.owned.Load())
	if n := owned / 2; n > 0 {
		m.pass(n, m.group.members[m.index+owned-n])
	}
}

// isolate splits the member's range before and after the current descriptor.
func (m *Member) isolate() {
	g := m.group
	g.mu.Lock()
	defer g.mu.Unlock()
	if n := m.index + int(m.owned.Load()) - (m.current + 1); n > 0 {
		m.pass(n, g.members[m.current+1])
	}
	if m.current > m.index {
		m.pass(1, g.members[m.current])
	}
	m.turn = 0
}

// mergeIfIdle ends a mergePeriod. If the member and the member before it had little work, it passes its range on.
func (m *Member) mergeIfIdle(u usage) {
	g := m.group
	g.mu.Lock()
	defer g.mu.Unlock()
	i := m.index - 1
	for g.members[i].owned.Load() == 0 {
		i--
	}
	before := g.members[i]
	u.busy += before.usageAt(u.at).busy
	if before == m.before && u.busy-m.long.busy < (u.at-m.long.at)/2 {
		m.pass(int(m.owned.Load()), before)
		m.before = nil
		return
	}
	m.before = before
	m.long = u
}

// pass moves the last n descriptors of the member's range to another member. group.mu must be held.
// If the other member's set refuses a descriptor, pass closes the group, so that the loss does not go unnoticed.
func (m *Member) pass(n int, to *Member) {
	end := m.index + int(m.owned.Load())
	m.owned.Add(int32(-n))
	to.owned.Add(int32(n))
	m.set.ready = nil // the remaining descriptors are found again
	for i := end - n; i < end; i++ {
		m.group.remove(m, i)
		if m.group.add(to, i) != nil {
			m.group.Close()
		}
	}
}
