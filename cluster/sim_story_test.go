package cluster

import (
	"bytes"
	"fmt"
	"testing"
	"time"

	"gatemesh/cluster/crdt"
	"gatemesh/internal/testenv"
)

// faultlessWorld is a world without random faults.
func faultlessWorld(t *testing.T, seed uint64, gateways int) *world {
	w := newWorld(seed)
	w.say = t.Log
	w.over = true
	w.params = params{
		gateways: gateways,
		even:     true,
		devices:  40,
		pool:     "10.0.0.0/24",
		part:     crdt.MaxPart,
		delay:    80 * time.Millisecond,
	}
	return w
}

// TestSplitOf48Hours: six gateways in two groups of three are edited for two days and are equal within 10 seconds
// after the partition heals. As in package mesh, peers reconnect within 5 seconds and exchange digests every 5
// seconds.
func TestSplitOf48Hours(t *testing.T) {
	testenv.SkipUnlessLong(t, "two days of edits")
	w := faultlessWorld(t, 48, 6)
	w.say = nil
	check(t, w.run(func() {
		for _, g := range w.all {
			g.side = g.i / 3
		}
		for w.at.Load() < int64(48*time.Hour) {
			w.wait(w.upTo(10 * time.Minute))
			w.edit(pick(w, w.all...))
			w.ask(pick(w, w.all...))
		}
		w.heal(nil)
		healed := w.at.Load()
		for _, g := range w.all {
			for _, of := range w.all {
				if g != of {
					w.after(w.upTo(5*time.Second), func() { w.repeat(5*time.Second, 4, func() { w.askOf(g, of) }) })
				}
			}
		}
		for !w.digestsEqual() {
			w.wait(100 * time.Millisecond)
			if time.Duration(w.at.Load()-healed) > 10*time.Second {
				w.fail("not equal 10 s after healing")
			}
		}
		t.Logf("%d cells acknowledged in 48 h on both sides, equal %v after healing", len(w.acked), time.Duration(w.at.Load()-healed))
		w.equal()
	}))
}

// repeat does something n times.
func (w *world) repeat(every time.Duration, n int, do func()) {
	do()
	if n > 1 {
		w.after(every, func() { w.repeat(every, n-1, do) })
	}
}

func (w *world) digestsEqual() bool {
	for _, g := range w.all[1:] {
		if !bytes.Equal(g.store.Digest(), w.all[0].store.Digest()) {
			return false
		}
	}
	return true
}

// TestOlderDisk gives one of three gateways an older disk, which is edited before or after it meets the others. It
// gets back what the others have, and they get its new writes; known checks that no seq is used twice.
func TestOlderDisk(t *testing.T) {
	for _, of := range []string{"own", "another's", "empty"} {
		for _, alone := range []bool{false, true} {
			t.Run(fmt.Sprint(of, ", alone ", alone), func(t *testing.T) {
				w := faultlessWorld(t, 7, 3)
				check(t, w.run(func() { w.olderDisk(of, alone) }))
			})
		}
	}
}

func (w *world) olderDisk(of string, alone bool) {
	g := w.all[0]
	edits := func(n int) {
		for range n {
			w.wait(time.Second)
			w.edit(pick(w, w.all...))
		}
	}
	edits(30)
	w.quiet()
	disk := image{}
	switch of {
	case "own":
		disk = g.disk
	case "another's":
		disk = w.all[1].disk
		g.copied = true
	}
	edits(30)
	w.quiet()
	before := g.store.Replica()
	g.replace(disk)
	if alone {
		g.side = 1
	}
	g.start()
	if g.store.Replica() == before {
		w.fail("the restarted gateway has its former replica ID")
	}
	if !alone {
		w.pull(g, w.all[2])
	}
	for range 10 {
		w.edit(g)
	}
	edits(30)
	w.quiet()
	for i := range w.acked {
		if w.acked[i].excused {
			w.fail("lost: %s", w.acked[i].what)
		}
	}
}
