package cluster

import (
	"cmp"
	"context"
	"encoding/binary"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"time"

	"gatemesh/internal/gateway"
)

// Each synthetic address belongs to the part of one gateway, and only that gateway gives it a name. This allocator is
// the member with the greatest hash of its ID and the address (rendezvous hashing). So two gateways that know of each
// other never choose the same address, whatever else differs between their stores, such as the networks and their
// exits.
//
// A restored gateway does not know which addresses were given out after its backup. So some addresses are spare: only the
// last restored gateway and the members that have joined since divide them, and only while they may not use the others.

// A syntheticGroup is a set of addresses that is divided among allocators of its own.
type syntheticGroup int

const (
	regularGroup syntheticGroup = iota
	spareGroup
	syntheticGroups
)

// classifySynthetic returns the group of an address, and whether the address is kept for domains without a wildcard. That
// does not depend on the prefix, which may grow. All versions must agree on it.
func classifySynthetic(a netip.Addr) (group syntheticGroup, forExact bool) {
	switch a.As4()[3] % 16 {
	case 12:
		return regularGroup, true
	case 13, 14:
		return spareGroup, false
	case 15:
		return spareGroup, true
	}
	return regularGroup, false
}

// syntheticMemory is how long devices may use an address of which this gateway has never heard.
const syntheticMemory = (syntheticDays + 1) * 24 * time.Hour

// departedMemory allows a gateway to go on serving devices behind a split for eight days after its removal.
const departedMemory = 8*24*time.Hour + syntheticMemory

// metaSyntheticPart has the time in Unix seconds at which OpenSyntheticPart has opened each group, or 0. It is not
// replicated, so a gateway whose store was replaced or restored must first learn again what it has allocated.
var metaSyntheticPart = [syntheticGroups][]byte{[]byte("msynthetic"), []byte("msynthetic-spare")}

// An allocator is a member, or a gateway that was removed or evicted within departedMemory. Such a gateway keeps its
// part, because it may still run behind a split.
type allocator struct {
	id       gateway.ID
	admitted time.Time
	departed time.Time // zero for a member
	heard    time.Time // its last write of its own record, or of an admission
}

// syntheticParts is the division of the addresses at one moment.
type syntheticParts struct {
	allocators [syntheticGroups][]allocator
	// Until syntheticMemory after a restore, the gateways that were admitted since then use only spare addresses.
	recentRestore time.Time // zero: none
}

func (s *Store) syntheticParts() (p syntheticParts) {
	c := s.config.Load()
	now := s.EarliestNow()
	departed := map[gateway.ID]time.Time{}
	for id := range c.admissions() {
		departed[id] = time.Time{}
	}
	for id, removal := range c.removed {
		departed[id] = removal.WallTime()
	}
	for _, e := range c.evictions() {
		departed[e.Node] = e.At
	}
	admissions := map[gateway.ID]Admission{}
	sponsored := map[gateway.ID]time.Time{}
	for id := range departed {
		if a, ok := decodeAdmission(id[:], c.entity(admissionRef(id))); ok {
			admissions[id] = a
			if a.At.After(sponsored[a.Sponsor]) {
				sponsored[a.Sponsor] = a.At
			}
		}
	}
	restores := restoreTimes(admissions)
	if i := slices.IndexFunc(restores, now.Add(-syntheticMemory).Before); i >= 0 {
		p.recentRestore = restores[i]
	}
	for id, at := range departed {
		_, isRemoved := c.removed[id]
		// ephemeral gateways may be replaced all the time
		if !at.IsZero() && (now.Sub(at) >= departedMemory || (isRemoved && admissions[id].Ephemeral)) {
			continue
		}
		a := allocator{id: id, admitted: admissions[id].At, departed: at}
		times := append(writeTimes(id, c.entity(gatewayRef(id))), a.admitted, sponsored[id])
		a.heard = slices.MaxFunc(times, time.Time.Compare)
		if a.isLostBefore(restores, now) {
			continue
		}
		p.allocators[regularGroup] = append(p.allocators[regularGroup], a)
		if len(restores) > 0 && !a.admitted.Before(restores[len(restores)-1]) {
			p.allocators[spareGroup] = append(p.allocators[spareGroup], a)
		}
	}
	return p
}

// isLostBefore reports whether a gateway was removed in the recovery after one of the restores, and that recovery is over.
// The gateway had stopped by the time of the restore, so its part is not kept for departedMemory.
func (a allocator) isLostBefore(restores []time.Time, now time.Time) bool {
	if a.departed.IsZero() {
		return false
	}
	return slices.ContainsFunc(restores, func(at time.Time) bool {
		end := at.Add(syntheticMemory)
		return a.heard.Before(at) && a.departed.Before(end) && !now.Before(end)
	})
}

// restoreTimes returns when gateways were restored from a backup, in order. Apart from the cluster's first gateway, only these
// have admitted themselves, and those that have lost their key. The store of such a gateway may be an old copy too.
func restoreTimes(admissions map[gateway.ID]Admission) (all []time.Time) {
	others := slices.Collect(maps.Values(admissions))
	for id, a := range admissions {
		if a.Sponsor == id && slices.ContainsFunc(others, func(o Admission) bool { return o.At.Before(a.At) }) {
			all = append(all, a.At)
		}
	}
	slices.SortFunc(all, time.Time.Compare)
	return all
}

// writeTimes returns when a gateway has written cells of an entity, which may be nil.
func writeTimes(by gateway.ID, e *entity) (all []time.Time) {
	if e == nil {
		return nil
	}
	for _, c := range e.Cells {
		if c.Stamp.Replica.Node() == by {
			all = append(all, c.Stamp.WallTime())
		}
	}
	return all
}

func findAllocator(all []allocator, id gateway.ID) (allocator, bool) {
	i := slices.IndexFunc(all, func(a allocator) bool { return a.id == id })
	if i < 0 {
		return allocator{}, false
	}
	return all[i], true
}

// followsRestore reports whether a gateway may lack entries that are in use, because its store stems from a backup.
func (p syntheticParts) followsRestore(id gateway.ID) bool {
	own, ok := findAllocator(p.allocators[regularGroup], id)
	return ok && !p.recentRestore.IsZero() && !own.admitted.Before(p.recentRestore)
}

// owner returns the gateway in whose part an address is, or zero.
func (p syntheticParts) owner(a netip.Addr) gateway.ID {
	group, _ := classifySynthetic(a)
	id := syntheticAllocator(a, p.allocators[group])
	if group == regularGroup && p.followsRestore(id) {
		return gateway.ID{}
	}
	return id
}

// ownPart returns a function that reports whether a gateway may give an address a name. opened is as metaSyntheticPart.
func (p syntheticParts) ownPart(self gateway.ID, opened [syntheticGroups]uint64) func(netip.Addr) bool {
	spare := p.partOf(self, spareGroup, opened[spareGroup])
	if opened[regularGroup] == 0 || p.followsRestore(self) {
		return spare
	}
	regular := p.partOf(self, regularGroup, opened[regularGroup])
	for id := range p.unaware(regularGroup, opened[regularGroup]) {
		// The gateways of a backup that were removed late may leave no regular address.
		if _, isSinceRestore := findAllocator(p.allocators[spareGroup], id); !isSinceRestore {
			return func(a netip.Addr) bool { return regular(a) || spare(a) }
		}
	}
	return regular
}

// unaware returns the gateways that had departed before a part was opened, each with the allocators that it is sure to know.
// Such a gateway may never have heard of this one, and then still allocates as if there were only those.
func (p syntheticParts) unaware(group syntheticGroup, opened uint64) map[gateway.ID][]allocator {
	all := map[gateway.ID][]allocator{}
	for _, gone := range p.allocators[group] {
		if gone.departed.IsZero() || gone.departed.Unix() > int64(opened) {
			continue
		}
		all[gone.id] = filter(p.allocators[group], func(a allocator) bool { return !a.admitted.After(gone.heard) })
	}
	return all
}

// partOf is like ownPart, for one group. It leaves out the addresses that an unaware gateway takes for its own.
func (p syntheticParts) partOf(self gateway.ID, group syntheticGroup, opened uint64) func(netip.Addr) bool {
	unaware := p.unaware(group, opened)
	return func(a netip.Addr) bool {
		if g, _ := classifySynthetic(a); g != group || opened == 0 || p.owner(a) != self {
			return false
		}
		for id, known := range unaware {
			if syntheticAllocator(a, known) == id {
				return false
			}
		}
		return true
	}
}

// OpenSyntheticPart lets this gateway allocate from now on, if its store has been equal to that of every older member.
// Until then, an older member may not know of this gateway, and may allocate in its part. For the spare addresses, only
// the members since the last restore count. The result has the members that are still awaited.
func (s *Store) OpenSyntheticPart(
	ctx context.Context, hasBeenInSync func(gateway.ID) bool,
) (awaited []gateway.ID, err error) {
	x := &s.synthetic
	x.mu.RLock()
	opened := x.opened
	x.mu.RUnlock()
	for group, allocators := range s.syntheticParts().allocators {
		own, ok := findAllocator(allocators, s.node)
		if opened[group] != 0 || !ok || !own.departed.IsZero() {
			continue
		}
		missing := filter(allocators, func(a allocator) bool {
			isOlder := cmp.Or(a.admitted.Compare(own.admitted), a.id.Compare(own.id)) < 0
			return isOlder && a.departed.IsZero() && !hasBeenInSync(a.id)
		})
		for _, a := range missing {
			awaited = append(awaited, a.id)
		}
		if len(missing) > 0 {
			continue
		}
		now := uint64(max(s.LatestNow().Unix(), 1))
		for _, a := range allocators { // whatever the clocks show, these departures came first
			now = max(now, uint64(max(a.departed.Unix(), 0)))
		}
		err = s.submit(ctx, func(t *tx) error {
			t.SetNumber(metaSyntheticPart[group], now)
			return nil
		})
		if err != nil {
			return nil, fmt.Errorf("open the own part of the synthetic addresses: %w", err)
		}
		x.mu.Lock()
		x.opened[group] = now
		x.mu.Unlock()
	}
	slices.SortFunc(awaited, gateway.ID.Compare)
	return slices.Compact(awaited), nil
}

// syntheticAllocator returns the allocator with the greatest hash for an address, or zero if there are none.
func syntheticAllocator(a netip.Addr, allocators []allocator) (best gateway.ID) {
	var greatest uint64
	number := uint64(binary.BigEndian.Uint32(a.AsSlice()))
	for i := range allocators {
		id := allocators[i].id
		weight := mix(binary.BigEndian.Uint64(id[:]) ^ mix(binary.BigEndian.Uint64(id[8:])^number))
		if cmp.Or(cmp.Compare(weight, greatest), id.Compare(best)) > 0 {
			greatest = weight
			best = id
		}
	}
	return best
}

// mix is the finalizer of SplitMix64. All versions must agree on it.
func mix(x uint64) uint64 {
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}
