package split

import (
	"cmp"
	"slices"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/node/internal/peers"
)

const (
	// HeardWithin is the greatest age of the last heartbeat of a peer on this side. One heartbeat may be late.
	HeardWithin = 350 * time.Millisecond
	// SameSplit is the time within which gateways that fail are taken to be on one side.
	SameSplit = 5 * time.Second
)

// rank is what the sides are compared by. It follows from the configuration and not from probes, so that both sides
// compute the same.
type rank struct {
	networks int // that have an exit on the side
	gateways int
	lowest   gateway.ID
}

// rankOf returns the rank of a side. Each element of exits has the gateways of one network.
func rankOf(side []gateway.ID, exits [][]gateway.ID) rank {
	r := rank{gateways: len(side)}
	if len(side) > 0 {
		r.lowest = slices.MinFunc(side, gateway.ID.Compare)
	}
	for _, via := range exits {
		if slices.ContainsFunc(via, func(id gateway.ID) bool { return slices.Contains(side, id) }) {
			r.networks++
		}
	}
	return r
}

// above reports whether r ranks higher: by networks, then by size, then by the lowest ID.
func (r rank) above(other rank) bool {
	return cmp.Or(
		cmp.Compare(r.networks, other.networks),
		cmp.Compare(r.gateways, other.gateways),
		other.lowest.Compare(r.lowest),
	) > 0
}

// sides has the ranks of the sides of a possible split. It is zero while no gateway is unreachable.
type sides struct {
	own     rank // this gateway and the peers that it hears
	other   rank // the other gateways, without those that failed long before the last
	missing rank // all unreachable gateways
}

func (s sides) split() bool     { return s.missing.gateways > 0 }
func (s sides) hearsPeer() bool { return s.own.gateways > 1 }
func (s sides) smaller() bool   { return s.other.gateways > s.own.gateways }

// outnumbered reports whether the other side is larger, and this side does not have exits of more networks.
func (s sides) outnumbered() bool { return s.smaller() && s.other.networks >= s.own.networks }

// needsNoTest reports whether this side may claim devices without evidence. Size decides, and not rank, because the
// gateways that stay silent may be dead exits.
func (s sides) needsNoTest() bool { return s.hearsPeer() && !s.outnumbered() }

// Members is what the sides are computed from.
type Members struct {
	Self         gateway.ID
	View         peers.View
	Incompatible []gateway.ID   // the members that run, but cannot link; they are on the other side
	Exits        [][]gateway.ID // the gateways of each network
}

// unreachable returns the gateways that have stopped responding, but may still be running. A gateway that was
// unreachable before stays so, even if it is alive again, until it has synced.
func (m Members) unreachable(before []gateway.ID) []gateway.ID {
	all := slices.Clone(m.Incompatible)
	for g := range m.View.All() {
		unsynced := g.Alive() && g.Presence != peers.Up
		switch {
		case slices.Contains(m.Incompatible, g.ID):
		case g.Unreachable(), unsynced && slices.Contains(before, g.ID):
			all = append(all, g.ID)
		}
	}
	return all
}

// sides ranks the sides, given the unreachable gateways.
func (m Members) sides(unreachable []gateway.ID, now time.Time) sides {
	if len(unreachable) == 0 {
		return sides{}
	}
	var last time.Time
	for g := range m.View.All() {
		if g.Unreachable() {
			last = latest(last, g.Since)
		}
	}
	own := []gateway.ID{m.Self}
	other := slices.Clone(m.Incompatible)
	for g := range m.View.All() {
		missing := slices.Contains(unreachable, g.ID)
		heard := g.Linked() && g.Silence(now) < HeardWithin
		switch {
		case slices.Contains(m.Incompatible, g.ID):
		case heard && !missing:
			own = append(own, g.ID)
		case g.Alive(), g.Presence == peers.Discovered:
			other = append(other, g.ID)
		case missing && last.Sub(g.Since) < SameSplit:
			other = append(other, g.ID)
		}
	}
	return sides{own: rankOf(own, m.Exits), other: rankOf(other, m.Exits), missing: rankOf(unreachable, m.Exits)}
}

// Outnumbered reports whether the gateways that have just become unreachable outnumber those on this gateway's side.
func (m Members) Outnumbered(now time.Time) bool {
	return m.sides(m.unreachable(nil), now).outnumbered()
}

// HasMoreExits reports whether the gateways a have exits of more networks than the gateways b.
func HasMoreExits(a, b []gateway.ID, exits [][]gateway.ID) bool {
	return rankOf(a, exits).networks > rankOf(b, exits).networks
}

func latest(a, b time.Time) time.Time {
	if b.After(a) {
		return b
	}
	return a
}
