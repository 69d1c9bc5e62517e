package netstack

import (
	"context"
	"net/netip"
	"slices"
	"sync"
)

// Quota shares a scarce resource, such as sockets, among source addresses. Once more than a quarter of the units are in
// use, the per-address limit shrinks in proportion to the free units, so that a few addresses cannot take everything. A
// branch can have any number of addresses, so each branch is limited too. A branch gets another unit only while it
// holds fewer units than are still free.
type Quota struct {
	all, each    int                     // total and per-address limits
	branchOf     func(netip.Addr) string // see Config.Branch
	branchFactor int                     // multiplies the per-address limit within a branch

	mu       sync.Mutex // guards the fields below
	used     int
	byAddr   map[netip.Addr]int
	byBranch map[string]int               // key "" counts sources outside any branch
	waiting  map[netip.Addr][]quotaWaiter // the oldest first; no list is empty
}

// quotaWaiter is a call of Wait.
type quotaWaiter struct {
	branch  string
	granted chan func() // capacity 1; gets the function that releases the unit
}

// NewQuota returns a Quota with a total and a per-address limit. For branchOf, see [Config.Branch].
func NewQuota(all, each int, branchOf func(netip.Addr) string) *Quota {
	return &Quota{
		all:          all,
		each:         each,
		branchOf:     branchOf,
		branchFactor: 1,
		byAddr:       map[netip.Addr]int{},
		byBranch:     map[string]int{},
		waiting:      map[netip.Addr][]quotaWaiter{},
	}
}

// Take reserves one unit for src and returns a function that releases it, or nil if a limit is reached.
func (q *Quota) Take(src netip.Addr) (release func()) { return q.take(src, q.branchOf(src)) }

// take is like Take, for a caller that knows the branch of src.
func (q *Quota) take(src netip.Addr, branch string) (release func()) {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.takeLocked(src, branch)
}

// Wait is like Take, but waits for a unit. It returns nil if ctx ends first. The calls for one address are served in
// order. The caller must limit the number of concurrent calls.
func (q *Quota) Wait(ctx context.Context, src netip.Addr) (release func()) {
	branch := q.branchOf(src)
	q.mu.Lock()
	release = q.takeLocked(src, branch)
	if release != nil {
		q.mu.Unlock()
		return release
	}
	w := quotaWaiter{branch, make(chan func(), 1)}
	q.waiting[src] = append(q.waiting[src], w)
	q.mu.Unlock()
	select {
	case release = <-w.granted:
		return release
	case <-ctx.Done():
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	if i := slices.Index(q.waiting[src], w); i >= 0 {
		q.dequeueLocked(src, i)
		return nil
	}
	return <-w.granted
}

func (q *Quota) dequeueLocked(src netip.Addr, i int) {
	q.waiting[src] = slices.Delete(q.waiting[src], i, i+1)
	if len(q.waiting[src]) == 0 {
		delete(q.waiting, src)
	}
}

// grantLocked gives a unit to the oldest waiter of each address that has room.
func (q *Quota) grantLocked() {
	for src, queue := range q.waiting {
		if q.used >= q.all {
			return
		}
		if release := q.takeLocked(src, queue[0].branch); release != nil {
			queue[0].granted <- release
			q.dequeueLocked(src, 0)
		}
	}
}

func (q *Quota) takeLocked(src netip.Addr, branch string) (release func()) {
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
		q.grantLocked()
	}
}

// room returns how far src is below its tightest limit, in units. The result is negative if the limit has fallen below
// what src holds.
func (q *Quota) room(src netip.Addr, branch string) int {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.roomLocked(src, branch)
}

func (q *Quota) roomLocked(src netip.Addr, branch string) int {
	left := q.all - q.used
	if branch == "" {
		return min(left, q.limit(left)-q.byAddr[src])
	}
	return min(left-q.byBranch[branch], q.branchFactor*q.limit(left)-q.byAddr[src])
}

// limit returns the per-address limit, given the number of free units.
func (q *Quota) limit(left int) int {
	const least = 4
	return min(q.each, max(least, q.each*left/max(1, q.all*3/4)))
}

func decrement[K comparable](counts map[K]int, key K) {
	counts[key]--
	if counts[key] == 0 {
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
	room := descriptors / 4 * 3
	wanted := 0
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
