package cluster

import (
	"cmp"
	"container/heap"
	"errors"
	"flag"
	"fmt"
	"hash/fnv"
	"math/rand/v2"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"gatemesh/cluster/crdt"
	"gatemesh/internal/testenv"
)

var (
	simSeeds = flag.Int("cluster.seeds", 0, "how many seeds each simulation runs; 0: a few, or 300 in a long run")
	simFirst = flag.Int("cluster.first", 0, "the first of them")
	simSeed  = flag.Int("cluster.seed", -1, "the one seed to run; with -v it prints every event")
)

// TestSimulator runs whole replicas through random histories: edits; a network that loses, repeats, delays and cuts
// off data; partitions of up to 48 hours; clocks that are wrong and jump; crashes at any commit; disks that are full,
// rolled back, replaced by older copies, or lost. After each event the invariants in sim_check_test.go must hold for
// the gateway concerned, and after a quiet period for all.
func TestSimulator(t *testing.T) { runSeeds(t, 8, (*world).history) }

// runSeeds runs a scenario with the seeds that the flags name. Without flags a short run has few seeds.
func runSeeds(t *testing.T, few int, scenario func(*world)) {
	if *simSeed >= 0 {
		w := newWorld(uint64(*simSeed))
		w.say = t.Log
		if err := w.run(func() { scenario(w) }); err != nil {
			t.Fatal(err)
		}
		return
	}
	n := cmp.Or(*simSeeds, testenv.Size(few, 300))
	var next atomic.Int64
	next.Store(int64(*simFirst))
	var failed atomic.Bool
	var wg sync.WaitGroup
	for range runtime.GOMAXPROCS(0) {
		wg.Go(func() {
			for !failed.Load() {
				seed := next.Add(1) - 1
				if seed >= int64(*simFirst+n) {
					return
				}
				if seed%1000 == 0 && seed > int64(*simFirst) {
					t.Logf("%d seeds without a violation", seed-int64(*simFirst))
				}
				w := newWorld(uint64(seed))
				if err := w.run(func() { scenario(w) }); err != nil {
					failed.Store(true)
					t.Error(err)
				}
			}
		})
	}
	wg.Wait()
}

// TestSimulatorPast runs histories that once violated an invariant.
func TestSimulatorPast(t *testing.T) {
	seeds := []uint64{80, 154, 908, 1146, 1456, 1635, 2038, 2203, 2834, 4304, 5940, 6481, 7264}
	for _, seed := range testenv.Size(seeds[:3], seeds) {
		if err := newWorld(seed).simulate(); err != nil {
			t.Error(err)
		}
	}
}

// TestSimulatorRepeats: a seed always gives the same history.
func TestSimulatorRepeats(t *testing.T) {
	for seed := range uint64(testenv.Size(1, 10)) {
		var sums [2]uint64
		for i := range sums {
			w := newWorld(seed)
			check(t, w.simulate())
			sums[i] = w.sum.Sum64()
		}
		if sums[0] != sums[1] {
			t.Errorf("two runs of seed %d have different histories", seed)
		}
	}
}

// violation is a broken invariant.
type violation string

func (v violation) Error() string { return string(v) }

// world is one history. It runs in one goroutine and waits for the committers, so that it is deterministic.
type world struct {
	seed uint64
	rnd  *rand.Rand
	at   atomic.Int64 // nanoseconds since wallStart
	soon events
	said int // events so far

	last []string
	sum  interface {
		Write([]byte) (int, error)
		Sum64() uint64
	}
	say func(...any) // prints each event; may be nil

	over      bool // no gateway is lost any more
	params    params
	limits    departedLimits // zero: the product's
	all       []*testGateway
	journal   cellJournal
	theft     *theft     // nil unless a gateway is evicted
	retention *retention // nil unless the scenario is world.renewals
	churn     bool       // gateways come and go, and members exclude those that are absent
	acked     []acknowledged
	gone      map[ref][]*death // tombstones that may be purged; see notePurgeable
}

// params holds the parameters of a history.
type params struct {
	gateways int
	even     bool // all clocks are right
	steps    int
	loss     float64 // of messages
	double   float64
	tear     float64 // of deltas that are cut off
	devices  int
	pool     string
	part     int           // bytes of a part
	value    int           // bytes of large values; 0: none
	delay    time.Duration // maximum delay of a message
}

func newWorld(seed uint64) *world {
	w := &world{seed: seed, rnd: rand.New(rand.NewPCG(seed, 1)), sum: fnv.New64a()}
	w.journal.init()
	w.gone = map[ref][]*death{}
	w.params = params{
		gateways: 2 + w.rnd.IntN(5),
		steps:    40 + w.rnd.IntN(60),
		devices:  2 + w.rnd.IntN(6),
		loss:     w.rnd.Float64() * 0.3,
		double:   w.rnd.Float64() * 0.3,
		tear:     w.rnd.Float64() * 0.4,
		pool:     pick(w, "10.0.0.0/24", "10.0.0.0/28"),
		part:     pick(w, 1, 400, 400, 2<<10, crdt.MaxPart),
		delay:    pick(w, 5*time.Millisecond, 100*time.Millisecond, 3*time.Second),
	}
	if w.params.part == crdt.MaxPart && w.rnd.IntN(4) == 0 {
		w.params.value = 50 << 10
	}
	return w
}

// pick returns one of several values.
func pick[T any](w *world, of ...T) T { return of[w.rnd.IntN(len(of))] }

func (w *world) chance(p float64) bool { return w.rnd.Float64() < p }

func (w *world) now() time.Time { return wallStart.Add(time.Duration(w.at.Load())) }

// note tells what happens.
func (w *world) note(format string, args ...any) {
	w.said++
	line := fmt.Sprintf("%4d %-14v ", w.said, time.Duration(w.at.Load()).Round(time.Millisecond)) + fmt.Sprintf(format, args...)
	_, _ = w.sum.Write([]byte(line))
	if len(w.last) == 50 {
		w.last = slices.Delete(w.last, 0, 1)
	}
	w.last = append(w.last, line)
	if w.say != nil {
		w.say(line)
	}
}

func (w *world) fail(format string, args ...any) { panic(violation(fmt.Sprintf(format, args...))) }

func (w *world) check(err error) {
	if err != nil {
		w.fail("unexpected error: %v", err)
	}
}

// simulate runs the history. An error is a violation with the seed and the last events.
func (w *world) simulate() error { return w.run(w.history) }

// run runs a scenario on a new cluster.
func (w *world) run(scenario func()) (err error) {
	defer func() {
		v := recover()
		for _, g := range w.all {
			g.halt()
		}
		if v == nil {
			return
		}
		what, ok := v.(violation)
		if !ok {
			panic(v)
		}
		err = errors.New(strings.Join(append(w.last, fmt.Sprintf("seed %d: %s", w.seed, what)), "\n"))
	}()
	w.begin()
	scenario()
	return nil
}

// history alternates between faults and quiet.
func (w *world) history() {
	for range 1 + w.rnd.IntN(3) {
		for range w.params.steps {
			w.wait(w.gap())
			w.act(actions, w.all)
		}
		w.quiet()
	}
	w.over = true
	w.wait(time.Hour) // messages still on their way arrive late, perhaps from a lost disk
	w.quiet()
}

// gap returns the time until the next action: often none, so that stamps are equal.
func (w *world) gap() time.Duration {
	longest := pick(w, 0, 0, 0, 0, 100*time.Millisecond, 100*time.Millisecond, 5*time.Second, 10*time.Minute)
	return w.upTo(longest)
}

// upTo returns a random time of whole milliseconds.
func (w *world) upTo(d time.Duration) time.Duration {
	return time.Duration(w.rnd.Int64N(d.Milliseconds()+1)) * time.Millisecond
}

// scheduledEvent is a scheduled event.
type scheduledEvent struct {
	at time.Duration
	n  int // order of events at the same time
	do func()
}

type events []scheduledEvent

func (e events) Len() int { return len(e) }
func (e events) Less(i, j int) bool {
	return e[i].at < e[j].at || (e[i].at == e[j].at && e[i].n < e[j].n)
}
func (e events) Swap(i, j int) { e[i], e[j] = e[j], e[i] }
func (e *events) Push(x any)   { *e = append(*e, x.(scheduledEvent)) }
func (e *events) Pop() any {
	last := (*e)[len(*e)-1]
	*e = (*e)[:len(*e)-1]
	return last
}

// after schedules an event.
func (w *world) after(d time.Duration, do func()) {
	w.said++
	heap.Push(&w.soon, scheduledEvent{at: time.Duration(w.at.Load()) + d, n: w.said, do: do})
}

// wait lets time pass and runs the events due.
func (w *world) wait(d time.Duration) {
	end := time.Duration(w.at.Load()) + d
	for len(w.soon) > 0 && w.soon[0].at <= end {
		e := heap.Pop(&w.soon).(scheduledEvent)
		w.at.Store(int64(max(e.at, time.Duration(w.at.Load()))))
		e.do()
	}
	w.at.Store(int64(end))
}

// action is a random event, with its weight.
type action struct {
	often int
	do    func(*world, *testGateway)
}

var actions = []action{
	{60, (*world).edit},
	{35, (*world).ask},
	{6, (*world).crash},
	{4, (*world).split},
	{3, (*world).heal},
	{4, (*world).save},
	{3, (*world).restore},
	{2, (*world).fill},
	{2, (*world).jump},
	{2, (*world).sleep},
	{2, (*world).impatient},
	{8, (*world).collect},
	{1, (*world).die},
}

// act lets one of the actions happen to one of the gateways.
func (w *world) act(actions []action, gateways []*testGateway) {
	sum := 0
	for _, a := range actions {
		sum += a.often
	}
	n := w.rnd.IntN(sum)
	for _, a := range actions {
		n -= a.often
		if n < 0 {
			a.do(w, pick(w, gateways...))
			return
		}
	}
}
