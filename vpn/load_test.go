package vpn

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"
)

// The service times of one buffer of 64 KB in an upload, measured on a 2-core AMD EPYC in a virtual machine: 1.2 s/GB,
// divided as in a profile.
const (
	readTime   = 8 * time.Microsecond
	cipherTime = 42 * time.Microsecond
	writeTime  = 28 * time.Microsecond
	wakeTime   = 60 * time.Microsecond // until a helper runs on an idle core
	timeSlice  = 3 * time.Millisecond  // for which another process keeps a core

	oneCore      = readTime + cipherTime + writeTime
	socketQueue  = 7 << 20 / partSize // buffers
	simulateTime = 20 * time.Second
)

// machine simulates the goroutine of one socket with its helpers. The real load decides when it shares.
type machine struct {
	helpers int
	crowded func(now time.Duration) bool // other processes use the helpers' cores; nil: never

	random *rand.Rand
	load   load
	now    time.Duration

	carried, lost, shared int // buffers
}

// run lets buffers arrive at random, at a multiple of what one core carries. It returns the multiple that was carried.
func (m *machine) run(rate float64) float64 {
	m.random = rand.New(rand.NewPCG(1, 2))
	var next time.Duration
	for queued := 0; m.now < simulateTime; {
		if queued == 0 {
			m.now = max(m.now, next)
		}
		for ; next <= m.now; next += time.Duration(m.random.ExpFloat64() * float64(oneCore) / rate) {
			queued++
		}
		m.lost += max(queued-socketQueue, 0)
		n := min(queued, maxParts)
		queued = min(queued, socketQueue) - n
		m.batch(n)
	}
	return float64(m.carried) * float64(oneCore) / float64(m.now)
}

func (m *machine) batch(n int) {
	m.now += time.Duration(n) * readTime
	began := m.now
	var e effort
	if m.load.shares && n*partSize >= minShared {
		e = m.share(n)
		e.shared = m.now - began
		m.shared += n
	} else {
		m.now += time.Duration(n) * (cipherTime + writeTime)
	}
	e.busy = m.now - began
	m.load.add(e, m.now)
	m.carried += n
}

// share follows team.await. On a crowded core a helper mostly comes too late, and else it may be preempted with its part.
func (m *machine) share(n int) (e effort) {
	crowded := m.crowded != nil && m.crowded(m.now)
	free := make([]time.Duration, m.helpers) // when each helper can begin a part
	for i := range free {
		free[i] = m.now + wakeTime
		if crowded {
			free[i] += time.Duration(m.random.Int64N(int64(timeSlice)))
		}
	}
	done := make([]time.Duration, n)     // when each part is encrypted
	byHelper := make([]time.Duration, n) // how long a helper worked on each part
	begun := 0                           // parts begin in their order
	for i := range n {
		for begun <= i || (done[i] > m.now && begun < n) {
			h := slices.Index(free, slices.Min(free))
			if begun > 0 && free[h] <= m.now {
				byHelper[begun] = cipherTime
				if crowded && m.random.IntN(10) == 0 {
					byHelper[begun] += timeSlice
				}
				free[h] += byHelper[begun]
				done[begun] = free[h]
			} else {
				m.now += cipherTime
				done[begun] = m.now
			}
			begun++
		}
		e.helped += byHelper[i]
		e.waited += max(done[i]-m.now, 0)
		m.now = max(m.now, done[i]) + writeTime
	}
	return e
}

// A goroutine shares its work only when one core is not enough, and only while other cores are idle.
func TestSimulatedHeavyDevice(t *testing.T) {
	always := func(time.Duration) bool { return true }
	atFirst := func(now time.Duration) bool { return now < 5*time.Second }
	for _, c := range []struct {
		name       string
		machine    machine
		offered    float64 // a multiple of what one core carries
		minCarried float64 // likewise
		maxShared  float64 // the fraction of buffers that helpers may get
		mayLose    bool
	}{
		{name: "a light device", machine: machine{helpers: 3}, offered: 0.1, minCarried: 0.09},
		{name: "half a core", machine: machine{helpers: 3}, offered: 0.5, minCarried: 0.49},
		{name: "more than a core", machine: machine{helpers: 3}, offered: 1.2, minCarried: 1.19, maxShared: 1},
		{name: "one idle core", machine: machine{helpers: 1}, offered: 3, minCarried: 1.5, maxShared: 1, mayLose: true},
		{name: "three idle cores", machine: machine{helpers: 3}, offered: 3, minCarried: 1.65, maxShared: 1, mayLose: true},
		{name: "no idle core", machine: machine{helpers: 3, crowded: always}, offered: 3, minCarried: 0.99, maxShared: 0.01, mayLose: true},
		{name: "cores idle after 5 s", machine: machine{helpers: 3, crowded: atFirst}, offered: 3, minCarried: 1.3, maxShared: 1, mayLose: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			m := &c.machine
			if carried := m.run(c.offered); carried < c.minCarried {
				t.Errorf("run(%v) carried the load of %.2f cores, want at least %v", c.offered, carried, c.minCarried)
			}
			if shared := float64(m.shared) / float64(m.carried); shared > c.maxShared {
				t.Errorf("%.3f of the buffers were shared, want at most %v", shared, c.maxShared)
			}
			if m.lost > 0 && !c.mayLose {
				t.Errorf("%d buffers were lost, want none", m.lost)
			}
		})
	}
}

func TestSharingEndsWithTheLoad(t *testing.T) {
	m := machine{helpers: 3}
	m.run(3)
	if !m.load.shares {
		t.Fatal("a saturated goroutine does not share")
	}
	m.now += time.Second
	m.batch(1)
	if m.load.shares {
		t.Error("the goroutine still shares after an idle second")
	}
}
