package host

import (
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	"go4.org/netipx"
)

// hostScoped are IPv4 destinations that never leave the host (RFC 1122, section 3.2.1.3).
var hostScoped = []netip.Prefix{netip.MustParsePrefix("0.0.0.0/8"), netip.MustParsePrefix("127.0.0.0/8")}

// planSharedRoutes returns the tunnel's routes for a table that it shares with the host: the smallest list of prefixes
// that covers the routes without the excluded prefixes.
//
// Excluded prefixes then follow the host's own routes. The client thus adds no routes to other interfaces, which a network
// change could invalidate or a crash could leave behind. The result never contains a default route.
func planSharedRoutes(routes, excluded []netip.Prefix) []netip.Prefix {
	var b netipx.IPSetBuilder
	for _, p := range routes {
		b.AddPrefix(p)
	}
	for _, p := range slices.Concat(excluded, linkScoped, hostScoped) {
		b.RemovePrefix(p)
	}
	set, _ := b.IPSet() // fails only for invalid prefixes, and skips those
	return set.Prefixes()
}

const (
	// recentTime is how long an address stays outside the tunnel after the client has last sent to it. That is several
	// times the interval of the client's keepalives and pings.
	recentTime = 2 * time.Minute
	// maxRecent bounds a recentSet. An address costs up to 32 routes, or 128 for IPv6.
	maxRecent = 64
)

// recentSet holds the addresses that the client has sent to lately. The zero value is empty. Its methods may be called
// concurrently.
type recentSet struct {
	mu      sync.Mutex
	used    map[netip.Addr]time.Time
	pending netip.Addr // address whose routes are being changed, or zero
}

// refresh updates the last use of a, and reports whether a is in the set and not pending.
func (r *recentSet) refresh(a netip.Addr) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	_, ok := r.used[a]
	if ok {
		r.used[a] = time.Now()
	}
	return ok && a != r.pending
}

// setPending makes refresh return false for the address, until the next call.
func (r *recentSet) setPending(a netip.Addr) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.pending = a
}

// add adds an address. In a full set it replaces the least recently used address.
func (r *recentSet) add(a netip.Addr) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.used == nil {
		r.used = map[netip.Addr]time.Time{}
	}
	if _, ok := r.used[a]; !ok && len(r.used) == maxRecent {
		byAge := func(x, y netip.Addr) int { return r.used[x].Compare(r.used[y]) }
		delete(r.used, slices.MinFunc(slices.Collect(maps.Keys(r.used)), byAge))
	}
	r.used[a] = time.Now()
}

func (r *recentSet) remove(a netip.Addr) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.used, a)
}

// prefixes drops the addresses that are older than recentTime, and returns the others.
func (r *recentSet) prefixes() (all []netip.Prefix) {
	r.mu.Lock()
	defer r.mu.Unlock()
	maps.DeleteFunc(r.used, func(_ netip.Addr, used time.Time) bool { return time.Since(used) > recentTime })
	for a := range r.used {
		all = append(all, netip.PrefixFrom(a, a.BitLen()))
	}
	return all
}
