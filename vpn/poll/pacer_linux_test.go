package poll

import (
	"math/rand/v2"
	"testing"
	"time"
)

const (
	µs      = time.Microsecond
	slack   = 50 * µs // the kernel's timer slack
	packets = 100_000
)

// stream simulates packets of the given size that arrive after the given gaps, whatever the reader does. It returns the
// wake-ups for each packet, and the greatest delay.
func stream(p *pacer, size int, gap func(i int) time.Duration) (wakes float64, delay time.Duration) {
	now := p.wokeAt
	next := now + time.Second
	for i := 0; i < packets; wakes++ {
		if p.naps() {
			now += nap + slack
		}
		now = max(now, next)
		p.woke(now)
		for ; next <= now; i++ {
			p.got(1, size)
			delay = max(delay, now-next)
			next += gap(i)
		}
	}
	return wakes / packets, delay
}

func every(d time.Duration) func(int) time.Duration { return func(int) time.Duration { return d } }

func TestPacerGathersStreams(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	for name, c := range map[string]struct {
		gap  func(int) time.Duration
		most float64 // wake-ups for each packet
	}{
		"100 Mb/s":     {every(104 * µs), 0.6},
		"400 Mb/s":     {every(26 * µs), 0.2},
		"many devices": {func(int) time.Duration { return time.Duration(random.ExpFloat64() * float64(50*µs)) }, 0.4},
	} {
		wakes, delay := stream(new(pacer), 1300, c.gap)
		if wakes > c.most {
			t.Errorf("%s: %.2f wake-ups for each packet, want at most %v", name, wakes, c.most)
		}
		if delay > nap+slack {
			t.Errorf("%s: a packet is delayed by %v, want at most one nap", name, delay)
		}
	}
}

func TestPacerDoesNotDelay(t *testing.T) {
	for name, c := range map[string]struct {
		size int
		gap  func(int) time.Duration
	}{
		"pings":         {100, every(10 * time.Millisecond)},
		"a slow stream": {1300, every(300 * µs)},
		"super-packets": {1 << 16, every(100 * µs)},
		"short bursts": {1300, func(i int) time.Duration {
			if i%10 == 9 {
				return time.Millisecond
			}
			return 5 * µs
		}},
	} {
		if _, delay := stream(new(pacer), c.size, c.gap); delay > 0 {
			t.Errorf("%s: a packet is delayed by %v, want 0", name, delay)
		}
	}
}

func TestPacerStopsWithTheStream(t *testing.T) {
	p := new(pacer)
	stream(p, 1300, every(26*µs))
	if p.spacing == 0 {
		t.Fatal("the pacer does not nap in a dense stream")
	}
	p.woke(p.wokeAt + time.Millisecond)
	p.got(1, 100)
	if p.naps() || p.spacing != 0 {
		t.Error("a nap holds up the answer to a single packet")
	}
}

// A sender that waits for answers must not be slowed down, however many requests it sends at once. The nap holds the
// answers up, because it keeps the poller from running.
func TestPacerSparesExchanges(t *testing.T) {
	for _, window := range []int{1, 2, 8} {
		for _, rtt := range []time.Duration{30 * µs, 100 * µs, 300 * µs} {
			var p pacer
			now := time.Second
			naps := 0
			for range packets {
				p.woke(now)
				p.got(window, 100*window)
				if p.naps() {
					now += nap + slack
					naps++
				}
				now += rtt
			}
			if naps > packets/200 {
				t.Errorf("%d at once, round trip %v: %d of %d exchanges are delayed, want at most 0.5 %%", window, rtt, naps, packets)
			}
			if wakes, _ := stream(&p, 1300, every(26*µs)); wakes > 0.5 {
				t.Errorf("%d at once, round trip %v: a stream afterwards has %.2f wake-ups for each packet, want at most 0.5", window, rtt, wakes)
			}
		}
	}
}
