package placement

import (
	"math/rand/v2"
	"slices"
	"testing"
)

func equalCandidates(n int) (all []Candidate) {
	for i := range n {
		all = append(all, Candidate{Node: testNode(i), Capacity: 100})
	}
	return all
}

// Gateway 0 dies, and gateway 1 is the only survivor of its site. It takes over the devices as far as it is fit to.
func TestSiteFirst(t *testing.T) {
	const devices = 1000
	for name, c := range map[string]struct {
		overflow      Overflow
		full, standby bool  // of gateway 1
		withPath      []int // the gateways that have a NAT mapping to the devices
		least, most   int   // devices that gateway 1 gets
	}{
		"all":                     {least: devices, most: devices},
		"with a path":             {withPath: []int{1, 2}, least: devices, most: devices},
		"room for three quarters": {overflow: 4, least: 700, most: 800},
		"full":                    {overflow: MaxOverflow, full: true},
		"standby":                 {standby: true},
		"only others have a path": {withPath: []int{2}},
	} {
		t.Run(name, func(t *testing.T) {
			alive := equalCandidates(5)
			alive[1].Full = c.full
			alive[1].Standby = c.standby
			site := Site{Has: groupOf(0, 1), Overflow: c.overflow}
			open := groupOf(c.withPath...)
			got := 0
			for i := range devices {
				ranked := Prefer(Successors(testKey(i), testNode(0), alive), open)
				if site.First(testKey(i), ranked, alive, open)[0] == testNode(1) {
					got++
				}
			}
			if got < c.least || got > c.most {
				t.Errorf("%d devices stay at the site, want %d to %d", got, c.least, c.most)
			}
		})
	}
}

// TestDisagreementCostsOneRank: each gateway has its own idea of the sites, or knows of none. Still one of them finds itself
// first or second, and none is left out.
func TestDisagreementCostsOneRank(t *testing.T) {
	rnd := rand.New(rand.NewPCG(3, 4))
	alive := equalCandidates(8)
	for i := range 2000 {
		soonest := len(alive)
		for _, self := range alive[1:] {
			ranked := Successors(testKey(i), testNode(0), alive)
			if rnd.IntN(4) > 0 {
				site := Site{groupOf(rnd.Perm(8)[:rnd.IntN(8)]...), Overflow(rnd.IntN(17))}
				ranked = site.First(testKey(i), ranked, alive, groupOf())
			}
			soonest = min(soonest, slices.Index(ranked, self.Node))
		}
		if soonest < 0 || soonest > 1 {
			t.Fatalf("device %d is taken over at rank %d, want 0 or 1", i, soonest)
		}
	}
}

// The site has room for 800 sessions. Overflow rises at once, and falls only after a real drop in the sessions.
func TestOverflow(t *testing.T) {
	site := []Load{{Capacity: 1000, Sessions: 200}, {Capacity: 1000, Standby: true}, {Capacity: 1000, Draining: true}}
	var o Overflow
	for _, step := range []struct {
		sessions int
		want     Overflow
	}{{0, 0}, {800, 0}, {801, 1}, {790, 1}, {700, 0}, {1600, 8}, {1601, 9}, {1599, 9}, {1000, 5}} {
		o = o.Next(step.sessions, site)
		if o != step.want {
			t.Errorf("%d sessions: overflow %d, want %d", step.sessions, o, step.want)
		}
	}
	if got := o.Next(1, nil); got != MaxOverflow {
		t.Errorf("alone at its site: overflow %d, want %d", got, MaxOverflow)
	}
}
