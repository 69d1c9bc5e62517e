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

func TestSiteFirst(t *testing.T) {
	const devices = 1000
	for name, c := range map[string]struct {
		overflow    Overflow
		change      func(*Candidate) // of the site's only survivor
		open        Group
		least, most int // devices that it gets
	}{
		"all":                     {0, func(*Candidate) {}, groupOf(), devices, devices},
		"with a path":             {0, func(*Candidate) {}, groupOf(1, 2), devices, devices},
		"room for three quarters": {4, func(*Candidate) {}, groupOf(), 700, 800},
		"full":                    {MaxOverflow, func(c *Candidate) { c.Full = true }, groupOf(), 0, 0},
		"standby":                 {0, func(c *Candidate) { c.Standby = true }, groupOf(), 0, 0},
		"only others have a path": {0, func(*Candidate) {}, groupOf(2), 0, 0},
	} {
		alive, got := equalCandidates(5), 0
		c.change(&alive[1])
		for i := range devices {
			ranked := Prefer(Successors(testKey(i), testNode(0), alive), c.open)
			if (Site{groupOf(0, 1), c.overflow}).First(testKey(i), ranked, alive, c.open)[0] == testNode(1) {
				got++
			}
		}
		if got < c.least || got > c.most {
			t.Errorf("%s: %d devices stay at the site, want %d to %d", name, got, c.least, c.most)
		}
	}
}

// TestDisagreementCostsOneRank: each gateway has its own idea of the sites, or knows of none. Still one of them finds itself
// first or second, and none is left out.
func TestDisagreementCostsOneRank(t *testing.T) {
	rnd, alive := rand.New(rand.NewPCG(3, 4)), equalCandidates(8)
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
			t.Fatalf("device %d is taken over at rank %d", i, soonest)
		}
	}
}

func TestOverflow(t *testing.T) {
	site := []Load{{Capacity: 1000, Sessions: 200}, {Capacity: 1000, Standby: true}, {Capacity: 1000, Draining: true}}
	var o Overflow
	for _, step := range []struct {
		sessions int
		want     Overflow
	}{{0, 0}, {800, 0}, {801, 1}, {790, 1}, {700, 0}, {1600, 8}, {1601, 9}, {1599, 9}, {1000, 5}} {
		if o = o.Next(step.sessions, site); o != step.want {
			t.Errorf("%d sessions: overflow %d, want %d", step.sessions, o, step.want)
		}
	}
	if o = o.Next(1, nil); o != MaxOverflow {
		t.Errorf("alone at its site: overflow %d", o)
	}
}
