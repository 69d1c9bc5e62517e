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
		if free[i] = m.now + wakeTime; crowded {
			free[i] += time.Duration(m.random.Int64N(int64(timeSlice)))
		}
	}
	done, byHelper := make([]time.Duration, n), make([]time.Duration, n)
	begun := 0 // parts begin in their order
	for i := range n {
		for begun <= i || (done[i] > m.now && begun < n) {
			h := slices.Index(free, slices.Min(free))
			if begun > 0 && free[h] <= m.now {
				if byHelper[begun] = cipherTime; crowded && m.random.IntN(10) == 0 {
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

func TestSimulatedHeavyDevice(t *testing.T) {
	always := func(time.Duration) bool { return true }
	for _, c := range []struct {
		name            string
		machine         machine
		rate, carried   float64 // multiples of one core: offered, and carried at least
		mostShared      float64
		losesNoDatagram bool
	}{
		{"a light device", machine{helpers: 3}, 0.1, 0.09, 0, true},
		{"half a core", machine{helpers: 3}, 0.5, 0.49, 0, true},
		{"more than a core", machine{helpers: 3}, 1.2, 1.19, 1, true},
		{"one idle core", machine{helpers: 1}, 3, 1.5, 1, false},
		{"three idle cores", machine{helpers: 3}, 3, 1.65, 1, false},
		{"no idle core", machine{helpers: 3, crowded: always}, 3, 0.99, 0.01, false},
		{"cores idle after 5 s", machine{helpers: 3, crowded: func(now time.Duration) bool { return now < 5*time.Second }}, 3, 1.3, 1, false},
	} {
		m := &c.machine
		carried := m.run(c.rate)
		shared := float64(m.shared) / float64(m.carried)
		t.Logf("%-20s offered %.1f cores, carried %.2f, %.1f %% shared, %d lost", c.name, c.rate, carried, 100*shared, m.lost)
		if carried < c.carried || shared > c.mostShared || (c.losesNoDatagram && m.lost > 0) {
			t.Errorf("%s: not as expected", c.name)
		}
	}
}

func TestSharingEndsWithTheLoad(t *testing.T) {
	m := machine{helpers: 3}
	if m.run(3); !m.load.shares {
		t.Fatal("a saturated goroutine does not share")
	}
	m.now += time.Second
	if m.batch(1); m.load.shares {
		t.Error("it shares after a pause")
	}
}
