package placement

import (
	"slices"

	"gatemesh/cluster"
)

// Overflow is the share of a gateway's devices, in sixteenths, for which the rest of its site has no room. It is sent in
// heartbeats, so that after the gateway fails all others agree on which devices leave the site.
type Overflow uint8

// MaxOverflow stands for all devices.
const MaxOverflow Overflow = 16

// Next returns the new Overflow of a gateway with the given number of sessions. site holds the other gateways of its site. The
// value rises at once but falls with hysteresis, because each change assigns new successors and causes session copies.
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

// Site describes the site of a gateway whose devices are being taken over.
type Site struct {
	Has      Group
	Overflow Overflow
}

// First reorders ranked, the successors of a device, so that the site's gateways come first, or the other gateways if the site
// has no room for the device. It never promotes a full gateway, a standby over an active one, or a gateway without a NAT mapping
// (see open) over one that has it. Every entry of ranked must be in candidates. First modifies and returns ranked.
//
// The gateway that was first ends up no lower than second. So even if gateways disagree about sites, as while a change
// replicates, the takeover is delayed by at most one rank.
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

// Backups returns up to n backup gateways for a device's configuration file: ranked[0], then others of its site, but at least
// one of another site, so that the device survives the loss of a site. site returns "" for a gateway without a site. Only
// gateways in fit are promoted. It modifies ranked.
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
