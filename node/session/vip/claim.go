package vip

import (
	"bytes"
	"cmp"
	"net/netip"
	"slices"

	"gatemesh/cluster"
)

// MaxAddresses bounds the virtual addresses of one gateway.
const MaxAddresses = 8

// Priority orders the gateways that can hold an address. A gateway with a higher priority preempts the holder only if that is
// Leaving.
type Priority uint8

const (
	Unfit   Priority = iota // never holds the address
	Leaving                 // holds the address only while no other gateway can
	Standby
	Active
)

// Claim is what a gateway says in its heartbeats about one of its virtual addresses.
type Claim struct {
	Addr     netip.Addr `cbor:"1,keyasint"`
	Priority Priority   `cbor:"2,keyasint,omitempty"`
	Holds    bool       `cbor:"3,keyasint,omitempty"`
	Term     uint32     `cbor:"4,keyasint,omitempty"` // the last term in which it was the holder; each takeover starts a higher one
}

// ValidClaims reports whether the claims of a heartbeat are within bounds.
func ValidClaims(claims []Claim) bool {
	return len(claims) <= MaxAddresses && !slices.ContainsFunc(claims, func(c Claim) bool { return !Usable(c.Addr) })
}

// Usable reports whether an address can be a virtual one.
func Usable(a netip.Addr) bool { return a.IsGlobalUnicast() && !a.Is4In6() && a.Zone() == "" }

// Status lists the current holder of an address and its successors.
type Status struct {
	Addr   netip.Addr
	Holder cluster.GatewayID   // zero: nobody
	Next   []cluster.GatewayID // the other live gateways that can hold it, in takeover order; read only
}

// Equal reports whether s and o are equal.
func (s Status) Equal(o Status) bool {
	return s.Addr == o.Addr && s.Holder == o.Holder && slices.Equal(s.Next, o.Next)
}

// claims holds the live gateways' claims to one address.
type claims map[cluster.GatewayID]Claim

// status computes the holder and its successors. Of two holders the one with the higher term wins, because it has announced the
// address last. The order does not depend on the address, so addresses shared by the same gateways move together.
func (all claims) status(addr netip.Addr) Status {
	s := Status{Addr: addr}
	for n, c := range all {
		later := cmp.Or(cmp.Compare(c.Term, all[s.Holder].Term), bytes.Compare(s.Holder[:], n[:])) > 0
		if c.Holds && (s.Holder.IsZero() || later) {
			s.Holder = n
		}
	}
	for n, c := range all {
		if n != s.Holder && c.Priority > Unfit {
			s.Next = append(s.Next, n)
		}
	}
	slices.SortFunc(s.Next, func(a, b cluster.GatewayID) int {
		return cmp.Or(cmp.Compare(all[b].Priority, all[a].Priority), bytes.Compare(a[:], b[:]))
	})
	return s
}
