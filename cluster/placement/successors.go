package placement

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"math"
	"slices"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
)

// Candidate is a gateway that may take over devices.
type Candidate struct {
	Node     gateway.ID
	Capacity int
	Standby  bool // takes over only if no active gateway has room
	Full     bool // as reported by the gateway; a full active gateway ranks after standby gateways with room
}

// rank returns the priority of a candidate; lower values come first. The parameter spare is true if some standby
// gateway has room.
func (w Candidate) rank(spare bool) int {
	switch {
	case w.Standby && !w.Full:
		return 1
	case w.Standby:
		return 3
	case w.Full && spare:
		return 2
	}
	return 0
}

// Successors returns the gateways that may take over a device from a dead gateway, in order of preference. It uses
// rendezvous hashing weighted by capacity. So gateways that see the same peers agree without communicating, and each
// gateway takes over devices in proportion to its capacity. Adding or removing a gateway does not reassign the devices
// of other gateways. Active gateways come before standby gateways, unless they are full and a standby gateway has room.
// The dead gateway and gateways without capacity are omitted.
func Successors(device model.Key, dead gateway.ID, alive []Candidate) []gateway.ID {
	type ranked struct {
		node  gateway.ID
		class int
		score float64
	}
	spare := slices.ContainsFunc(alive, func(w Candidate) bool {
		return w.Standby && !w.Full && w.Node != dead && w.Capacity > 0
	})
	var rank []ranked
	for _, w := range alive {
		if w.Node == dead || w.Capacity <= 0 {
			continue
		}
		rank = append(rank, ranked{w.Node, w.rank(spare), -float64(w.Capacity) / math.Log(uniform(device, w.Node))})
	}
	slices.SortFunc(rank, func(a, b ranked) int {
		return cmp.Or(cmp.Compare(a.class, b.class), cmp.Compare(b.score, a.score), bytes.Compare(a.node[:], b.node[:]))
	})
	nodes := make([]gateway.ID, len(rank))
	for i, r := range rank {
		nodes[i] = r.node
	}
	return slices.Compact(nodes)
}

// Prefer moves the gateways that satisfy the predicate to the front of the slice, and otherwise preserves the order. It
// modifies the slice and returns it.
func Prefer(ranked []gateway.ID, reaches func(gateway.ID) bool) []gateway.ID {
	front := 0
	for i, n := range ranked {
		if reaches(n) {
			copy(ranked[front+1:], ranked[front:i])
			ranked[front] = n
			front++
		}
	}
	return ranked
}

// uniform hashes a device and a gateway to a number strictly between 0 and 1. All versions must agree on it.
func uniform(device model.Key, n gateway.ID) float64 {
	const label = "gatemesh heir v1"
	var b [len(label) + 32 + 32]byte
	copy(b[:], label)
	copy(b[len(label):], device[:])
	copy(b[len(label)+32:], n[:])
	sum := sha256.Sum256(b[:])
	return (float64(binary.BigEndian.Uint64(sum[:])>>12) + 0.5) / (1 << 52)
}

// Overflow is the share of a gateway's devices, in sixteenths, that the other gateways of its site could not take over
// for lack of room. A gateway sends its Overflow in heartbeats. If the gateway fails, all other gateways thus agree on
// which of its devices move to another site.
type Overflow uint8

// MaxOverflow stands for all devices.
const MaxOverflow Overflow = 16

// Next returns the new Overflow of a gateway, given its number of sessions and the loads of the other gateways of its
// site. The value rises at once but falls with hysteresis, because each change assigns new successors and causes
// sessions to be copied.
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
func (o Overflow) includes(device model.Key) bool {
	return o > 0 && uniform(device, gateway.ID{}) < float64(o)/float64(MaxOverflow)
}

// Site describes the site of a gateway whose devices are being taken over.
type Site struct {
	Has      Group
	Overflow Overflow
}

// First reorders a device's successors so that the site's gateways come first. If the site has no room for the device,
// the gateways outside the site come first instead. First modifies the slice and returns it. Every successor must be in
// candidates.
//
// A gateway is not moved forward if it is full. Nor is it moved ahead of a better first successor: a standby gateway
// stays behind an active one, and a gateway without a NAT mapping to the device stays behind one that has a mapping.
// The function "open" reports whether a gateway has such a mapping.
//
// The original first successor ends up first or second. So the takeover is delayed by at most one rank even if gateways
// disagree about sites, which happens while a change of site replicates.
func (s Site) First(device model.Key, ranked []gateway.ID, candidates []Candidate, open Group) []gateway.ID {
	if len(ranked) < 2 {
		return ranked
	}
	candidate := func(n gateway.ID) Candidate {
		return candidates[slices.IndexFunc(candidates, func(c Candidate) bool { return c.Node == n })]
	}
	first := candidate(ranked[0])
	stays := !s.Overflow.includes(device)
	Prefer(ranked, func(n gateway.ID) bool {
		c := candidate(n)
		return s.Has(n) == stays && !c.Full && (!c.Standby || first.Standby) && (open(n) || !open(first.Node))
	})
	Prefer(ranked[1:], func(n gateway.ID) bool { return n == first.Node })
	return ranked
}

// Backups returns up to n backup gateways for a device's configuration file. It takes ranked[0], and then prefers
// gateways of the same site. If possible, it includes at least one gateway of another site, so that the device survives
// the loss of a site. Both site rules favor only gateways for which the function "fit" returns true. The function
// "site" returns "" for a gateway without a site. Backups modifies the given slice.
func Backups(ranked []gateway.ID, n int, site func(gateway.ID) string, fit Group) []gateway.ID {
	if len(ranked) <= n {
		return ranked
	}
	if home := site(ranked[0]); home != "" {
		Prefer(ranked[1:], func(g gateway.ID) bool { return fit(g) && site(g) == home })
		elsewhere := func(g gateway.ID) bool { return fit(g) && site(g) != home }
		if i := slices.IndexFunc(ranked, elsewhere); i >= n {
			ranked[n-1] = ranked[i]
		}
	}
	return ranked[:n]
}
