package placement

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"math"
	"slices"

	"gatemesh/cluster"
)

// Candidate is a gateway that may take over devices.
type Candidate struct {
	Node     cluster.GatewayID
	Capacity int
	Standby  bool // takes over only if no active gateway has room
	Full     bool // self-reported; matters only if a standby gateway has room
}

// rank returns the priority of a candidate, lower first. spare says that a standby gateway has room.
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

// Successors returns the gateways that may take over a device from a dead gateway, in order of preference. It uses rendezvous
// hashing weighted by capacity: gateways that see the same peers agree without communicating, each takes over in proportion to
// its capacity, and adding or removing a gateway does not reassign the devices of others. Active gateways come before standby
// ones, unless they are full and a standby has room. The dead gateway and gateways without capacity are omitted.
func Successors(device cluster.Key, dead cluster.GatewayID, alive []Candidate) []cluster.GatewayID {
	type ranked struct {
		node  cluster.GatewayID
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
	nodes := make([]cluster.GatewayID, len(rank))
	for i, r := range rank {
		nodes[i] = r.node
	}
	return slices.Compact(nodes)
}

// Prefer moves the gateways for which reaches returns true to the start of ranked, otherwise preserving the order. It modifies
// and returns ranked.
func Prefer(ranked []cluster.GatewayID, reaches func(cluster.GatewayID) bool) []cluster.GatewayID {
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
func uniform(device cluster.Key, n cluster.GatewayID) float64 {
	const label = "gatemesh heir v1"
	var b [len(label) + 32 + 32]byte
	copy(b[:], label)
	copy(b[len(label):], device[:])
	copy(b[len(label)+32:], n[:])
	sum := sha256.Sum256(b[:])
	return (float64(binary.BigEndian.Uint64(sum[:])>>12) + 0.5) / (1 << 52)
}
