package nodetest

import (
	"sync"
	"testing"
	"time"
)

// RepliesWithin ends the test unless one ping of d gets its reply within limit. It returns d.
func (f *Fleet) RepliesWithin(limit time.Duration, d *Device) *Device {
	f.T.Helper()
	if !d.Ping(Inner, limit) {
		f.T.Fatalf("%s: no reply within %v", d.Name, limit)
	}
	return d
}

// AllReplyAfter waits, and checks that all devices are served. A device that had to reconnect by itself would take 15
// s.
func (f *Fleet) AllReplyAfter(wait time.Duration) {
	f.T.Helper()
	time.Sleep(wait)
	for _, d := range f.Devices {
		f.RepliesWithin(110*time.Millisecond, d)
	}
}

// WantServed checks that all devices get a reply, or none.
func (f *Fleet) WantServed(want bool, when string) {
	f.T.Helper()
	for _, d := range f.Devices {
		if d.Ping(Inner, 20*time.Millisecond) != want {
			f.T.Fatalf("%s: %s is served: %t, want %t", when, d.Name, !want, want)
		}
	}
}

// Unanswered sends a ping from each device, and returns the names of the devices that get no reply.
func (f *Fleet) Unanswered() (names []string) {
	for _, d := range f.Devices {
		if !d.Ping(Inner, 200*time.Millisecond) {
			names = append(names, d.Name)
		}
	}
	return names
}

// PingSteadily sends a ping every 20 ms from each device until stop, which returns how many were lost, and the longest
// time that a device was without an answer.
func PingSteadily(devices []*Device) (stop func() (lost int, gap time.Duration)) {
	var all sync.WaitGroup
	var mu sync.Mutex // guards the variables below
	var lost int
	var gap time.Duration
	answered := map[*Device]time.Time{}
	end := make(chan struct{})
	for _, d := range devices {
		answered[d] = time.Now()
		one := func() {
			ok := d.Ping(Inner, 2*time.Second)
			mu.Lock()
			defer mu.Unlock()
			if !ok {
				lost++
				return
			}
			gap = max(gap, time.Since(answered[d]))
			answered[d] = time.Now()
		}
		all.Go(func() {
			for {
				select {
				case <-end:
					return
				case <-time.After(20 * time.Millisecond):
					all.Go(one)
				}
			}
		})
	}
	return func() (int, time.Duration) {
		close(end)
		all.Wait()
		return lost, gap
	}
}

// LongestSilence pings the devices for a while and returns the longest time that one of them got no reply.
func LongestSilence(devices []*Device, during time.Duration) (longest time.Duration) {
	heard := map[*Device]time.Time{}
	begin := time.Now()
	for _, d := range devices {
		heard[d] = begin
	}
	for time.Since(begin) < during {
		for _, d := range devices {
			sent := time.Now()
			if d.Ping(Inner, 100*time.Millisecond) {
				longest = max(longest, sent.Sub(heard[d]))
				heard[d] = time.Now()
			}
		}
		time.Sleep(20 * time.Millisecond)
	}
	for _, at := range heard {
		longest = max(longest, time.Since(at))
	}
	return longest
}

// Watch pings the devices every 20 ms for a while and records which gateway each sends to.
func Watch(t *testing.T, devices []*Device, during time.Duration, gateways ...*Gateway) Whereabouts {
	t.Helper()
	w := Whereabouts{Moves: map[string]int{}}
	stop := PingSteadily(devices)
	at := map[string]*Gateway{}
	for begin := time.Now(); time.Since(begin) < during; time.Sleep(20 * time.Millisecond) {
		for _, d := range devices {
			now := d.At(t, gateways...)
			if was := at[d.Name]; was != nil && was != now {
				w.Moves[d.Name]++
			}
			at[d.Name] = now
		}
	}
	w.Lost, w.Gap = stop()
	return w
}

// Whereabouts is the result of [Watch].
type Whereabouts struct {
	Moves map[string]int // how often each device has changed its gateway, by name
	Gap   time.Duration  // the longest time that a device was without a reply
	Lost  int            // pings without a reply
}

// Suffer runs a fault of g while the devices ping. It fails the test if a device of g gets no reply for longer than
// ownLimit, or another device for longer than otherLimit.
func (f *Fleet) Suffer(g *Gateway, ownLimit, otherLimit time.Duration, fault func()) {
	f.T.Helper()
	end := make(chan struct{})
	gaps := make([]time.Duration, len(f.Devices))
	limits := make([]time.Duration, len(f.Devices))
	var pings sync.WaitGroup
	for i, d := range f.Devices {
		limits[i] = otherLimit
		if d.At(f.T, g) == g {
			limits[i] = ownLimit
		}
		pings.Go(func() { gaps[i] = longestGap(d, end) })
	}
	func() {
		defer close(end) // also if the fault ends the test
		time.Sleep(2 * time.Second)
		fault()
	}()
	pings.Wait()
	for i, d := range f.Devices {
		if gaps[i] > limits[i] {
			f.T.Errorf("%s was silent for %v, want at most %v", d.Name, gaps[i], limits[i])
		}
	}
	f.T.Logf("longest silences: %v", gaps)
}

// longestGap pings from d until end is closed, and returns the longest time without a reply.
func longestGap(d *Device, end <-chan struct{}) (gap time.Duration) {
	const pause = 100 * time.Millisecond
	lastReply := time.Now()
	for {
		ok := d.Ping(Inner, pause/2)
		gap = max(gap, time.Since(lastReply))
		if ok {
			lastReply = time.Now()
			time.Sleep(pause)
		}
		select {
		case <-end:
			return gap
		default:
		}
	}
}

// Outlast runs a fault. No device may be silent for longer than limit.
func (f *Fleet) Outlast(limit time.Duration, fault func()) {
	f.T.Helper()
	f.Suffer(f.Last(), limit, limit, func() { fault(); time.Sleep(3 * time.Second) })
}

// Unharmed is the silence of a device that loses no ping.
const Unharmed = 110 * time.Millisecond
