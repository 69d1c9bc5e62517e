//go:build lab

package lab_test

import (
	"slices"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// A resourceLog holds what one process of a gateway has used, in the order of time.
type resourceLog []resourceSample

type resourceSample struct {
	at time.Time
	labtest.Resources
}

func (l *resourceLog) sample(t *testing.T, g *labtest.Gateway) {
	r, err := g.Resources()
	if err != nil {
		t.Error(err)
		return
	}
	*l = append(*l, resourceSample{time.Now(), r})
}

// mean returns the mean of the samples, of which there must be at least one.
func (l resourceLog) mean() (m labtest.Resources) {
	n := float64(len(l))
	for _, s := range l {
		m.Resident += s.Resident / n
		m.Anonymous += s.Anonymous / n
		m.HeapGoal += s.HeapGoal / n
		m.Disk += s.Disk / n
		m.Goroutines += s.Goroutines / n
		m.Files += s.Files / n
	}
	return m
}

// table returns the means of up to ten consecutive parts of the log.
func (l resourceLog) table() *labtest.Table {
	var table labtest.Table
	table.Row("until", "resident MB", "anonymous MB", "heap goal MB", "disk MB", "goroutines", "open files")
	for part := range slices.Chunk(l, max(1, (len(l)+9)/10)) {
		m := part.mean()
		table.Row(part[len(part)-1].at.Sub(l[0].at).Round(time.Second), m.Resident/(1<<20), m.Anonymous/(1<<20), m.HeapGoal/(1<<20),
			m.Disk/(1<<20), m.Goroutines, m.Files)
	}
	return &table
}

// mustLevelOff compares the first third of the samples with the last third. The data directory may grow by auditBytes between the two,
// since audit records stay for months. Resident memory also rises while Badger's memtable fills; the heap goal does not.
func (l resourceLog) mustLevelOff(lab *labtest.Lab, auditBytes float64) {
	third := len(l) / 3
	if third == 0 {
		lab.Must(false, "at least 3 samples: %d", len(l))
		return
	}
	first, last := l[:third].mean(), l[len(l)-third:].mean()
	checkMemory := lab.Must
	if l[len(l)-1].at.Sub(l[0].at) < time.Minute { // the heap still grows to its working size
		checkMemory = lab.Measure
	}
	checkMemory(last.HeapGoal <= 1.1*first.HeapGoal+2<<20, "the heap goal is flat: %.1f MB, then %.1f MB", first.HeapGoal/(1<<20), last.HeapGoal/(1<<20))
	checkMemory(last.Resident <= 1.15*first.Resident+4<<20, "memory is flat: %.1f MB, then %.1f MB", first.Resident/(1<<20), last.Resident/(1<<20))
	lab.Must(last.Disk <= 1.15*first.Disk+4<<20+auditBytes, "the disk is flat, but for the audit log: %.1f MB, then %.1f MB",
		first.Disk/(1<<20), last.Disk/(1<<20))
	lab.Must(last.Goroutines <= 1.1*first.Goroutines+4, "goroutines are flat: %.1f, then %.1f", first.Goroutines, last.Goroutines)
	lab.Must(last.Files <= 1.1*first.Files+4, "open files are flat: %.1f, then %.1f", first.Files, last.Files)
}
