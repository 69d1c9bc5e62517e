package tun

import (
	"net/netip"
	"sync"
)

// Quota shares something that is scarce, such as sockets, among the sources of packets. The limit of an address falls
// in proportion once more than a quarter is in use, so a few addresses cannot take all.
// A branch has any number of addresses, so together they get more only while they hold less than is left for the others.
type Quota struct {
	all, each int                     // limits: in all, and for one address
	branchOf  func(netip.Addr) string // see UserspaceConfig.Branch

	mu       sync.Mutex // guards the fields below
	used     int
	byAddr   map[netip.Addr]int
	byBranch map[string]int // under "": all that lies behind none
}

// NewQuota returns a Quota with limits in all and for each address. branchOf is as [UserspaceConfig.Branch].
func NewQuota(all, each int, branchOf func(netip.Addr) string) *Quota {
	return &Quota{all: all, each: each, branchOf: branchOf, byAddr: map[netip.Addr]int{}, byBranch: map[string]int{}}
}

// Take counts one for a source, and returns the function that gives it back; nil: a limit is reached.
func (q *Quota) Take(src netip.Addr) (release func()) {
	branch := q.branchOf(src)
	q.mu.Lock()
	defer q.mu.Unlock()
	left := q.all - q.used
	if left <= 0 || q.byAddr[src] >= q.limit(left) || branch != "" && q.byBranch[branch] >= left {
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

// limit returns that of one address while so much is left.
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

// fitDescriptors lowers quotas of sockets in proportion, so that they leave a quarter of the process's descriptors to the
// store and the mesh.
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
