package devices

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"testing"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/internal/testenv"
)

// least is the smallest number of devices that can be an outage.
const least = 5

var monday = time.Date(2030, 1, 7, 0, 0, 0, 0, time.UTC)

// place returns the group of a device at a gateway, from a numbered source network. Gateways 1 and 2 are the site s1.
func place(gw, network int) OutageGroup {
	return OutageGroup{
		Site:    fmt.Sprint("s", (gw+1)/2),
		Gateway: gateway.ID{byte(gw)},
		Network: sourceNetwork(netip.AddrFrom4([4]byte{10, byte(network >> 8), byte(network), 1})),
	}
}

// crowd is n devices that fell silent evenly within spread, the last of them ago. With ago 0 they are still heard.
type crowd struct {
	n, gateway, network int // network 0: each device has its own
	ago, spread         time.Duration
}

func sightingsOf(crowds ...crowd) (all []sighting) {
	for _, c := range crowds {
		for i := range c.n {
			s := sighting{device: model.Key{byte(len(all)), byte(len(all) >> 8)}, OutageGroup: place(c.gateway, c.network)}
			if c.network == 0 {
				s.OutageGroup = place(c.gateway, 1000+len(all))
			}
			if c.ago != 0 {
				s.silent = monday.Add(-c.ago - c.spread*time.Duration(i)/time.Duration(c.n))
			}
			all = append(all, s)
		}
	}
	return all
}

// An outage is a burst of devices that fall silent together. It is reported for the widest group that it affects.
func TestFind(t *testing.T) {
	const s, m = time.Second, time.Minute
	// Devices that are cut off together were last heard within one keepalive interval.
	cutOff := func(c crowd) crowd {
		c.ago = cmp.Or(c.ago, m)
		c.spread = 25 * s
		return c
	}
	everywhere := []OutageGroup{{}}
	for name, tt := range map[string]struct {
		crowds []crowd
		want   []OutageGroup
	}{
		"all": {
			crowds: []crowd{cutOff(crowd{n: 3, gateway: 1}), cutOff(crowd{n: 3, gateway: 3})},
			want:   everywhere,
		},
		"all, reported once": {
			crowds: []crowd{cutOff(crowd{n: 30, gateway: 1, network: 1}), cutOff(crowd{n: 30, gateway: 3, network: 2})},
			want:   everywhere,
		},
		"a site": {
			crowds: []crowd{cutOff(crowd{n: 9, gateway: 1}), cutOff(crowd{n: 9, gateway: 2}), {n: 50, gateway: 3}},
			want:   []OutageGroup{{Site: "s1"}},
		},
		"a gateway": {
			crowds: []crowd{cutOff(crowd{n: 9, gateway: 1}), {n: 50, gateway: 2}},
			want:   []OutageGroup{{Gateway: gateway.ID{1}}},
		},
		"a network": {
			crowds: []crowd{cutOff(crowd{n: 10, gateway: 1, network: 7}), {n: 50, gateway: 1}},
			want:   []OutageGroup{{Network: place(1, 7).Network}},
		},
		"the late shift": {
			crowds: []crowd{cutOff(crowd{n: 6, gateway: 1, network: 1}), {n: 200, gateway: 1, network: 1, ago: 60 * m, spread: 60 * m}},
			want:   everywhere,
		},
		"the sessions have gone": {
			crowds: []crowd{cutOff(crowd{n: 30, gateway: 1, ago: 600 * m})},
			want:   everywhere,
		},
		"too few":             {crowds: []crowd{cutOff(crowd{n: 4, gateway: 1})}},
		"one lost keepalive":  {crowds: []crowd{{n: 30, gateway: 1, ago: 45 * s, spread: 5 * s}}},
		"a small shop closes": {crowds: []crowd{cutOff(crowd{n: 9, gateway: 1, network: 7}), {n: 50, gateway: 1}}},
		"a meeting ends":      {crowds: []crowd{cutOff(crowd{n: 20, gateway: 1, network: 1}), {n: 20, gateway: 1, network: 1}}},
		"half are back":       {crowds: []crowd{cutOff(crowd{n: 15, gateway: 1, ago: 5 * m}), {n: 15, gateway: 1}}},
		"gone for good":       {crowds: []crowd{cutOff(crowd{n: 30, gateway: 1, ago: outageLife + m})}},
		"the last people leave": {
			crowds: []crowd{cutOff(crowd{n: 6, gateway: 1, network: 1}), {n: 10, gateway: 1, network: 1, ago: 3 * m, spread: 8 * m}},
		},
	} {
		t.Run(name, func(t *testing.T) {
			var f finder
			f.find(sightingsOf(tt.crowds...), least, monday)
			var got []OutageGroup
			for _, o := range f.outages {
				got = append(got, o.Group)
			}
			if !slices.Equal(got, tt.want) {
				t.Errorf("find reports outages of %v, want %v", got, tt.want)
			}
		})
	}
}

// A drain leaves a gateway with only the devices that left together an hour ago. That is no outage of the gateway.
func TestOldBurstStaysHarmless(t *testing.T) {
	var f finder
	left := crowd{n: 5, gateway: 1, ago: time.Hour, spread: time.Second}
	f.find(sightingsOf(left, crowd{n: 50, gateway: 1}), least, monday)
	f.find(sightingsOf(left, crowd{n: 50, gateway: 2}), least, monday.Add(time.Minute))
	if len(f.outages) > 0 {
		t.Errorf("after a drain, find reports %+v, want no outage", f.outages)
	}
}

// worker is a device that is switched on and off.
type worker struct {
	sighting
	switches []time.Time // on, off, on, off, …; off is when the device is last heard
}

// newOffice returns a week of 200 people with flexible hours, 100 who stop at a bell, and 20 shops with 6 tills.
func newOffice(r *rand.Rand) (all []worker) {
	minutes := func(m float64) time.Duration { return time.Duration(m * float64(time.Minute)) }
	for i := range 420 {
		w := worker{sighting: sighting{device: model.Key{byte(i), byte(i >> 8)}, OutageGroup: place(1+r.IntN(3), 1+i/200)}}
		days := 5
		begin := func() float64 { return 510 + 30*r.NormFloat64() } // minutes since midnight
		end := func() float64 { return 1020 + 30*r.NormFloat64() }
		switch {
		case i >= 300:
			w.OutageGroup = place(1+r.IntN(3), 10+i%20)
			days = 6
			end = func() float64 { return 1200 + 3*r.ExpFloat64() }
		case i >= 200:
			end = func() float64 { return 960 + 2*r.ExpFloat64() }
		}
		for day := range days {
			times := []float64{begin(), end()}
			if lunch := 720 + 5*r.ExpFloat64(); r.IntN(3) == 0 {
				times = append(times, lunch, lunch+45)
			}
			slices.Sort(times)
			for _, m := range times {
				w.switches = append(w.switches, monday.AddDate(0, 0, day).Add(minutes(m)))
			}
		}
		all = append(all, w)
	}
	return all
}

// sight returns the session table at a time. If cut is not zero, no device has been heard since then.
func sight(office []worker, now, cut time.Time) (all []sighting, connected int) {
	for i, w := range office {
		at := now
		if !cut.IsZero() {
			at = cut
		}
		n, _ := slices.BinarySearchFunc(w.switches, at, time.Time.Compare)
		switch {
		case n == 0:
			continue
		case n%2 == 1:
			connected++
			if !cut.IsZero() {
				w.silent = cut.Add(-time.Duration(i%25) * time.Second)
			}
		case now.Sub(w.switches[n-1]) >= recordAfter:
			w.silent = w.switches[n-1]
		}
		all = append(all, w.sighting)
	}
	return all, connected
}

// An ordinary week has no outage. If all devices are cut off at some time of Tuesday, that is an outage.
func TestOfficeWeek(t *testing.T) {
	t.Parallel()
	cuts, missed := 0, 0
	for seed := range testenv.Size[uint64](1, 3) {
		office := newOffice(rand.New(rand.NewPCG(seed, 0)))
		var f finder
		for now := monday; now.Before(monday.AddDate(0, 0, 7)); now = now.Add(testenv.Size(61*time.Minute, 30*time.Second)) {
			all, connected := sight(office, now, time.Time{})
			f.find(all, least, now)
			if len(f.outages) > 0 {
				t.Fatalf("seed %d: at %v, an outage of %d devices in %v", seed, now, len(f.outages[0].Devices), f.outages[0].Group)
			}
			if connected < least || now.Weekday() != time.Tuesday {
				continue
			}
			cutOff := f
			all, _ = sight(office, now.Add(reportAfter), now)
			cutOff.find(all, least, now.Add(reportAfter))
			cuts++
			if len(cutOff.outages) == 0 {
				missed++
				if now.Hour() < 20 { // while the shops close, more devices have just left than remain
					t.Errorf("seed %d: no outage if all %d devices are cut off at %v", seed, connected, now)
				}
			}
		}
	}
	t.Logf("%d of %d cuts were missed", missed, cuts)
}
