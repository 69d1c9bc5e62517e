package nodetest

import (
	"net/netip"
	"slices"
)

// Addrs returns its arguments, as one side of a cut.
func Addrs(a ...netip.Addr) []netip.Addr { return a }

// Sides returns the addresses of some gateways, and those of the others.
func (f *Fleet) Sides(some ...*Gateway) (these, others []netip.Addr) {
	for _, g := range f.Gateways {
		if slices.Contains(some, g) {
			these = append(these, g.Addr)
		} else {
			others = append(others, g.Addr)
		}
	}
	return these, others
}

// Deafen drops everything that is sent to g, by gateways and by devices, until [Fleet.Heal].
func (f *Fleet) Deafen(g *Gateway) {
	it, others := f.Sides(g)
	f.Net.CutOneWay(others, it)
	f.Internet.Deafen(g.Addr, true)
}

// CutOneWay drops all that some gateways send to others: mesh, trunks and the frames of the segment.
func (w *World) CutOneWay(from, to []netip.Addr) {
	w.Net.CutOneWay(from, to)
	for _, a := range from {
		for _, b := range to {
			w.Internet.CutOneWay(a, b, true)
		}
	}
}

// Split drops all between two groups of gateways. A cut of w.Net alone blocks only the mesh port, and the gateways
// then link through their trunks.
func (w *World) Split(these, others []netip.Addr) {
	w.CutOneWay(these, others)
	w.CutOneWay(others, these)
}

// Unsplit undoes [World.Split], and any other cut between two groups of gateways.
func (w *World) Unsplit(these, others []netip.Addr) {
	w.Net.Heal(these, others)
	for _, a := range these {
		for _, b := range others {
			w.Internet.Cut(a, b, false)
		}
	}
}

// Heal undoes all cuts between the gateways, and [Fleet.Deafen].
func (f *Fleet) Heal() {
	for _, g := range f.Gateways {
		f.Unsplit(f.Sides(g))
		f.Internet.Deafen(g.Addr, false)
	}
}

// CutTrunks stops or restores the datagrams between a gateway and the others.
func (f *Fleet) CutTrunks(g *Gateway, cut bool) {
	_, others := f.Sides(g)
	for _, o := range others {
		f.Internet.Cut(g.Addr, o, cut)
	}
}

// MeshBlocks are the ways in which a firewall blocks the mesh port of a gateway. The WireGuard port stays open.
var MeshBlocks = map[string]func(f *Fleet, it, others []netip.Addr){
	"both ways": func(f *Fleet, it, others []netip.Addr) { f.Net.Cut(it, others) },
	"inbound":   func(f *Fleet, it, others []netip.Addr) { f.Net.CutOneWay(others, it) },
	"outbound":  func(f *Fleet, it, others []netip.Addr) { f.Net.CutOneWay(it, others) },
}
