package placement

import (
	"slices"

	"gatemesh/cluster"
)

// Overflow is the share of a gateway's devices for which the rest of its site has no room, in sixteenths. The gateway tells
// it in its heartbeats, so that all agree after its death on which devices leave the site.
type Overflow uint8

// MaxOverflow stands for all devices.
const MaxOverflow Overflow = 16

// Next returns the Overflow of a gateway with that many sessions. site is the other gateways of its site. It rises at once
// and falls only with some room to spare, for each change gives devices other successors and so costs copies.
func (o Overflow) Next(sessions int, site []Load) Overflow {
	var room int64
	for _, l := range site {
		if !l.Standby && l.hasRoom() {
			room += int64(l.Capacity - l.Sessions)
		}
	}
	of := func(n int) Overflow {
		if int64(n) <= room {
			return 0
		}
		return MaxOverflow - Overflow(int64(MaxOverflow)*room/int64(n))
	}
	return min(max(o, of(sessions)), of(sessions+sessions/8))
}

// includes reports whether a device is among those that leave the site.
func (o Overflow) includes(device cluster.Key) bool {
	return o > 0 && uniform(device, cluster.GatewayID{}) < float64(o)/float64(MaxOverflow)
}

// Site is that of a gateway whose devices are taken over.
type Site struct {
	Has      Group
	Overflow Overflow
}

// First moves the gateways of the site to the front of a device's successors, or the others if the site has no room for the
// device. It moves none that is full, none that is a standby before an active one, and none without an open path before
// one with. ranked is made of candidates; First changes and returns it.
//
// The gateway that was first stays second at least. So however gateways disagree about sites, as while a change spreads,
// that one takes the device over no later than a second successor does.
func (s Site) First(device cluster.Key, ranked []cluster.GatewayID, candidates []Candidate, open Group) []cluster.GatewayID {
	if len(ranked) < 2 {
		return ranked
	}
	candidate := func(n cluster.GatewayID) Candidate {
		return candidates[slices.IndexFunc(candidates, func(c Candidate) bool { return c.Node == n })]
	}
	first, stays := candidate(ranked[0]), !s.Overflow.includes(device)
	Prefer(ranked, func(n cluster.GatewayID) bool {
		c := candidate(n)
		return s.Has(n) == stays && !c.Full && (!c.Standby || first.Standby) && (open(n) || !open(first.Node))
	})
	Prefer(ranked[1:], func(n cluster.GatewayID) bool { return n == first.Node })
	return ranked
}

// Backups returns up to n gateways for a device's file: the first of ranked, then others of its site, but one of another
// site at least, so that the device outlives the loss of a site. site returns "" for a gateway without one. Only those
// that are fit move ahead. It changes ranked.
func Backups(ranked []cluster.GatewayID, n int, site func(cluster.GatewayID) string, fit Group) []cluster.GatewayID {
	if len(ranked) <= n {
		return ranked
	}
	if home := site(ranked[0]); home != "" {
		Prefer(ranked[1:], func(g cluster.GatewayID) bool { return fit(g) && site(g) == home })
		elsewhere := func(g cluster.GatewayID) bool { return fit(g) && site(g) != home }
		if i := slices.IndexFunc(ranked, elsewhere); i >= n {
			ranked[n-1] = ranked[i]
		}
	}
	return ranked[:n]
}
