package devices

import (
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

const least = 5

var monday = time.Date(2030, 1, 7, 0, 0, 0, 0, time.UTC)

func place(gw, network int) OutageGroup {
	return OutageGroup{
		Site: fmt.Sprint("s", (gw+1)/2), Gateway: gateway.ID{byte(gw)},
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

func TestFind(t *testing.T) {
	const s, m = time.Second, time.Minute
	for name, tt := range map[string]struct {
		crowds []crowd
		want   []OutageGroup
	}{
		"all":                    {[]crowd{{3, 1, 0, m, 25 * s}, {3, 3, 0, m, 25 * s}}, []OutageGroup{{}}},
		"all, reported once":     {[]crowd{{30, 1, 1, m, 25 * s}, {30, 3, 2, m, 25 * s}}, []OutageGroup{{}}},
		"too few":                {[]crowd{{4, 1, 0, m, 25 * s}}, nil},
		"one lost keepalive":     {[]crowd{{30, 1, 0, 45 * s, 5 * s}}, nil},
		"a site":                 {[]crowd{{9, 1, 0, m, 25 * s}, {9, 2, 0, m, 25 * s}, {50, 3, 0, 0, 0}}, []OutageGroup{{Site: "s1"}}},
		"a gateway":              {[]crowd{{9, 1, 0, m, 25 * s}, {50, 2, 0, 0, 0}}, []OutageGroup{{Gateway: gateway.ID{1}}}},
		"a network":              {[]crowd{{10, 1, 7, m, 25 * s}, {50, 1, 0, 0, 0}}, []OutageGroup{{Network: place(1, 7).Network}}},
		"a small shop closes":    {[]crowd{{9, 1, 7, m, 25 * s}, {50, 1, 0, 0, 0}}, nil},
		"a meeting ends":         {[]crowd{{20, 1, 1, m, 25 * s}, {20, 1, 1, 0, 0}}, nil},
		"the last people leave":  {[]crowd{{6, 1, 1, m, 25 * s}, {10, 1, 1, 3 * m, 8 * m}}, nil},
		"the late shift":         {[]crowd{{6, 1, 1, m, 25 * s}, {200, 1, 1, 60 * m, 60 * m}}, []OutageGroup{{}}},
		"the sessions have gone": {[]crowd{{30, 1, 0, 600 * m, 25 * s}}, []OutageGroup{{}}},
		"half are back":          {[]crowd{{15, 1, 0, 5 * m, 25 * s}, {15, 1, 0, 0, 0}}, nil},
		"gone for good":          {[]crowd{{30, 1, 0, outageLife + m, 25 * s}}, nil},
	} {
		var f finder
		f.find(sightingsOf(tt.crowds...), least, monday)
		var got []OutageGroup
		for _, o := range f.outages {
			got = append(got, o.Group)
		}
		if !slices.Equal(got, tt.want) {
			t.Errorf("%s: outages of %v, want %v", name, got, tt.want)
		}
	}
}

func TestOldBurstStaysHarmless(t *testing.T) {
	var f finder
	left := crowd{5, 1, 0, time.Hour, time.Second}
	f.find(sightingsOf(left, crowd{n: 50, gateway: 1}), least, monday)
	f.find(sightingsOf(left, crowd{n: 50, gateway: 2}), least, monday.Add(time.Minute))
	if len(f.outages) > 0 {
		t.Errorf("after a drain: %+v", f.outages)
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
		days, begin, end := 5, func() float64 { return 510 + 30*r.NormFloat64() }, func() float64 { return 1020 + 30*r.NormFloat64() }
		switch {
		case i >= 300:
			w.OutageGroup, days, end = place(1+r.IntN(3), 10+i%20), 6, func() float64 { return 1200 + 3*r.ExpFloat64() }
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
			if connected++; !cut.IsZero() {
				w.silent = cut.Add(-time.Duration(i%25) * time.Second)
			}
		case now.Sub(w.switches[n-1]) >= recordAfter:
			w.silent = w.switches[n-1]
		}
		all = append(all, w.sighting)
	}
	return all, connected
}

func TestOfficeWeek(t *testing.T) {
	t.Parallel()
	cuts, missed := 0, 0
	for seed := range testenv.Size[uint64](1, 3) {
		office := newOffice(rand.New(rand.NewPCG(seed, 0)))
		var f finder
		for now := monday; now.Before(monday.AddDate(0, 0, 7)); now = now.Add(testenv.Size(61*time.Minute, 30*time.Second)) {
			all, connected := sight(office, now, time.Time{})
			if f.find(all, least, now); len(f.outages) > 0 {
				t.Fatalf("seed %d: at %v, an outage of %d devices in %v", seed, now, len(f.outages[0].Devices), f.outages[0].Group)
			}
			if connected < least || now.Weekday() != time.Tuesday {
				continue
			}
			cutOff := f
			all, _ = sight(office, now.Add(reportAfter), now)
			cutOff.find(all, least, now.Add(reportAfter))
			if cuts++; len(cutOff.outages) == 0 {
				if missed++; now.Hour() < 20 { // while the shops close, more devices have just left than remain
					t.Errorf("seed %d: no outage if all %d devices are cut off at %v", seed, connected, now)
				}
			}
		}
	}
	t.Logf("%d of %d cuts were missed", missed, cuts)
}
