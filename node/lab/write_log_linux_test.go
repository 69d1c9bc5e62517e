//go:build lab

package lab_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	"gatemesh/node/lab/labtest"
)

const (
	writeLogPrefix  = "w-" // begins the names of the writeLog's devices
	writeLogDevices = 100  // at most, so that a long run needs no more room than a short run
	auditRecordSize = 1024 // the most bytes on disk for the audit record of one write
)

// writeLog adds, renames and removes devices at random gateways, and remembers what was acknowledged.
type writeLog struct {
	stop func()

	mu           sync.Mutex // held during a write; guards the fields below, and changes of chaos.gws
	present      []string
	absent       []string
	either       [][2]string // names before and after a rename that failed, and so may have happened
	acknowledged int
}

func startWriteLog(c *chaos) *writeLog {
	ctx, cancel := context.WithCancel(c.t.Context())
	var writer sync.WaitGroup
	l := &writeLog{stop: func() {
		cancel()
		writer.Wait()
	}}
	c.t.Cleanup(l.stop)
	writer.Go(func() {
		rnd := rand.New(rand.NewPCG(*chaosSeed, 1))
		for n := 0; ctx.Err() == nil; n++ {
			l.mu.Lock()
			l.write(c.gws[rnd.IntN(len(c.gws))], fmt.Sprint(writeLogPrefix, n), rnd)
			l.mu.Unlock()
			c.lab.Observe(300 * time.Millisecond)
		}
	})
	return l
}

// write changes a device by its last acknowledged name, so only a gateway that knows all earlier changes can do it.
func (l *writeLog) write(g *labtest.Gateway, name string, rnd *rand.Rand) {
	try := func(args ...string) bool {
		_, err := g.TryCLI(append([]string{"device"}, args...)...)
		if err == nil {
			l.acknowledged++
		}
		return err == nil
	}
	if len(l.present) == 0 || len(l.present) < writeLogDevices && rnd.IntN(2) == 0 {
		if try("add", name) {
			l.present = append(l.present, name)
		}
		return
	}
	i := rnd.IntN(len(l.present))
	old := l.present[i]
	l.present = slices.Delete(l.present, i, i+1)
	switch {
	case rnd.IntN(2) == 0:
		if try("remove", old) {
			l.absent = append(l.absent, old)
		}
	case try("rename", old, name):
		l.present = append(l.present, name)
		l.absent = append(l.absent, old)
	default:
		l.either = append(l.either, [2]string{old, name})
	}
}

// replicated waits until every gateway has every acknowledged write, and calls then before the next write.
func (l *writeLog) replicated(c *chaos, then func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, g := range c.gws {
		for end := time.Now().Add(recoverLimit); len(l.lostAt(g)) > 0; c.lab.Observe(100 * time.Millisecond) {
			if time.Now().After(end) {
				c.t.Fatalf("%s lacks acknowledged writes of %v", g.Name, l.lostAt(g))
			}
		}
	}
	then()
}

// lostAt returns the names of the devices whose acknowledged writes a gateway lacks.
func (l *writeLog) lostAt(g *labtest.Gateway) (lost []string) {
	has := map[string]bool{}
	for _, d := range g.Devices() {
		has[d.Name] = true
	}
	lost = slices.DeleteFunc(slices.Clone(l.present), func(name string) bool { return has[name] })
	lost = append(lost, slices.DeleteFunc(slices.Clone(l.absent), func(name string) bool { return !has[name] })...)
	for _, names := range l.either {
		if has[names[0]] == has[names[1]] {
			lost = append(lost, names[0])
		}
	}
	return lost
}

// verify ends the writes and fails the test unless every gateway has all that were acknowledged.
func (l *writeLog) verify(c *chaos) {
	l.stop()
	l.replicated(c, func() { c.t.Logf("%d writes acknowledged, none missing", l.acknowledged) })
}

// removeStranded removes the writeLog's devices whose files name only evicted gateways. They get no new files, so doctor
// rightly warns of them. A stranded device of a real client stays, and doctor reports it.
func (l *writeLog) removeStranded(g *labtest.Gateway) {
	var stranded []labtest.DeviceInfo
	g.JSON(&stranded, "device", "list", "--state", "stranded")
	for _, d := range stranded {
		if strings.HasPrefix(d.Name, writeLogPrefix) {
			g.CLI("device", "remove", d.Name)
		}
	}
}
