package cluster

import (
	"testing"
	"testing/synctest"
	"time"
)

// Now causes no commit. DurableNow does, so that the time does not go back after a restart with the wall clock set back.
func TestOnlyDurableNowWritesToDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := &fakeClock{at: time.Date(2026, 11, 20, 12, 0, 0, 0, time.UTC)}
		cfg := Config{Dir: t.TempDir(), Node: testNode(0), Now: c.now}
		s, stop := start(t, cfg)
		synctest.Wait()
		_, before := s.Usage()
		c.move(time.Hour)
		read := s.Now()
		c.move(-time.Minute)
		if again := s.Now(); again.Before(read) {
			t.Errorf("the time went back from %v to %v", read, again)
		}
		synctest.Wait()
		if _, after := s.Usage(); after != before {
			t.Errorf("Now caused %d commits", after-before)
		}

		c.move(time.Hour)
		durable := s.DurableNow()
		synctest.Wait()
		stop()
		c.move(-24 * time.Hour)
		if got := open(t, cfg).Now(); got.Before(durable) {
			t.Errorf("after a restart the time went back from %v to %v", durable, got)
		}
	})
}
