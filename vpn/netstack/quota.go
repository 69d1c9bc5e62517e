package netstack

import (
	"net/netip"
	"sync"
)

// Quota shares a scarce resource, such as sockets, among source addresses. Once more than a quarter of the units are in
// use, the per-address limit shrinks in proportion to the free units, so that a few addresses cannot take everything. A
// branch can have any number of addresses, so each branch is limited too. A branch gets another unit only while it
// holds fewer units than are still free.
type Quota struct {
	all, each int                     // total and per-address limits
	branchOf  func(netip.Addr) string // see Config.Branch

	mu       sync.Mutex // guards the fields below
	used     int
	byAddr   map[netip.Addr]int
	byBranch map[string]int // key "" counts sources outside any branch
}

// NewQuota returns a Quota with a total and a per-address limit. For branchOf, see [Config.Branch].
func NewQuota(all, each int, branchOf func(netip.Addr) string) *Quota {
	return &Quota{all: all, each: each, branchOf: branchOf, byAddr: map[netip.Addr]int{}, byBranch: map[string]int{}}
}

// Take reserves one unit for src and returns a function that releases it, or nil if a limit is reached.
func (q *Quota) Take(src netip.Addr) (release func()) {
	branch := q.branchOf(src)
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.roomLocked(src, branch) <= 0 {
		return nil
	}
	q.used++
	q.byAddr[src]++
	q.byBranch[branch]++
	return func() {
		q.mu.Lock()
		defer q.mu.Unlock()
		q.used--
		decrement(q.byAddr, src)
		decrement(q.byBranch, branch)
	}
}

// room returns how far src is below its tightest limit, in units. The result is negative if the limit has fallen below
// what src holds.
func (q *Quota) room(src netip.Addr) int {
	branch := q.branchOf(src)
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.roomLocked(src, branch)
}

func (q *Quota) roomLocked(src netip.Addr, branch string) int {
	left := q.all - q.used
	room := min(left, q.limit(left)-q.byAddr[src])
	if branch != "" {
		room = min(room, left-q.byBranch[branch])
	}
	return room
}

// limit returns the per-address limit, given the number of free units.
func (q *Quota) limit(left int) int {
	const least = 4
	return min(q.each, max(least, q.each*left/max(1, q.all*3/4)))
}

func decrement[K comparable](counts map[K]int, key K) {
	if counts[key]--; counts[key] == 0 {
		delete(counts, key)
	}
}

func (q *Quota) inUse() int {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.used
}

// fitDescriptors scales down socket quotas so that a quarter of the process's file descriptors remain for the store and
// the mesh.
func fitDescriptors(descriptors int, sockets ...*Quota) {
	wanted, room := 0, descriptors/4*3
	for _, q := range sockets {
		wanted += q.all
	}
	if wanted <= room {
		return
	}
	for _, q := range sockets {
		q.all = q.all * room / wanted
		q.each = min(q.each, q.all/2)
	}
}
