package wsconn

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

func TestQueueIsBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		q := NewQueue()
		q.Send([][]byte{make([]byte, maxMessage)})
		if q.take() != nil {
			t.Error("a datagram that fits no message was queued")
		}
		q.Send(slices.Repeat([][]byte{make([]byte, 1000)}, 1000))
		queued := 0
		for m := q.take(); m != nil; m = q.take() {
			queued += len(m)
		}
		if queued < 500<<10 || queued > 512<<10 {
			t.Errorf("%d bytes were queued, want 500 to 512 KiB", queued)
		}
	})
}

// takeDatagrams returns copies of the datagrams of the next message.
func takeDatagrams(t *testing.T, q *Queue) [][]byte {
	m := q.take()
	if m == nil {
		return nil
	}
	defer release(m)
	datagrams, err := split(nil, slices.Clone(m))
	if err != nil {
		t.Fatal(err)
	}
	return datagrams
}

// A sender like TCP's shares a line with small datagrams. The line must stay busy, and the small datagrams must neither wait long nor be lost.
func TestTransferLeavesTheQueueShort(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const ticks, roundTrip, size = 10_000, 30, 1250 // a tick is 1 ms, in which the line carries one large datagram
		var (
			q                = NewQueue()
			window           = 10.0 // the sender's congestion window, in datagrams
			inFlight         int
			acked            = map[int][]byte{} // the number of a large datagram, by the tick of its acknowledgement
			sent, expected   byte
			free             int // the tick at which the line takes the next message
			carried          int // large datagrams
			smallSent, waits []int
		)
		for tick := range ticks {
			// The sender grows its window with each acknowledgement, shrinks it after a loss, and fills it.
			for _, number := range acked[tick] {
				if lost := int(number - expected); lost > 0 {
					window *= 0.7
					inFlight -= lost
				}
				window += 1 / window
				inFlight--
				expected = number + 1
			}
			for inFlight < int(window) {
				q.Send([][]byte{slices.Repeat([]byte{sent}, size)})
				inFlight++
				sent++
			}
			// A small datagram every 20 ms, except in the last second.
			if tick%20 == 0 && tick < ticks-1000 {
				q.Send([][]byte{make([]byte, 100)})
				smallSent = append(smallSent, tick)
			}
			if tick >= free {
				free = tick
				datagrams := takeDatagrams(t, q)
				for _, d := range datagrams {
					if len(d) < size {
						waits = append(waits, free-smallSent[len(waits)])
						continue
					}
					free++
					carried++
					acked[free+roundTrip] = append(acked[free+roundTrip], d[0])
				}
			}
			time.Sleep(time.Millisecond)
		}
		slices.Sort(waits)
		if len(waits) != len(smallSent) {
			t.Fatalf("%d small datagrams have arrived, want all %d", len(waits), len(smallSent))
		}
		if median := waits[len(waits)/2]; median > 15 {
			t.Errorf("the median small datagram has waited %d ms, want at most 15", median)
		}
		if carried < ticks*9/10 {
			t.Errorf("the line was busy for %d of %d ms, want 90 %%", carried, ticks)
		}
	})
}

func TestQueueDropsOnlyForLastingDelay(t *testing.T) {
	for name, c := range map[string]struct {
		size        int
		wait, pause time.Duration // of each message in the queue; of the empty queue between messages
		messages    int
		dropped     int
	}{
		"short delay":     {minDropped, codelTarget - 1, 0, 100, 0},
		"one burst":       {minDropped, codelTarget, 0, 10, 0},
		"separate bursts": {minDropped, 50 * time.Millisecond, time.Second, 10, 0},
		"small datagrams": {minDropped - 1, 50 * time.Millisecond, 0, 100, 0},
		"lasting delay":   {minDropped, codelTarget, 0, 11, 1},
		"rising rate":     {minDropped, codelTarget, 0, 101, 27},
		"stalls":          {minDropped, time.Minute, 0, 3, 2},
	} {
		synctest.Test(t, func(t *testing.T) {
			q := NewQueue()
			dropped := 0
			for range c.messages {
				q.Send(slices.Repeat([][]byte{make([]byte, c.size)}, 10))
				time.Sleep(c.wait)
				dropped += 10 - len(takeDatagrams(t, q))
				if c.pause > 0 {
					q.take()
					time.Sleep(c.pause)
				}
			}
			if dropped != c.dropped {
				t.Errorf("%s: %d datagrams were dropped, want %d", name, dropped, c.dropped)
			}
		})
	}
}
