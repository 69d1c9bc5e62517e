package cluster

import (
	"cmp"
	"context"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"hash/crc32"
	"iter"
	"net/netip"
	"slices"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
)

// Each synthetic address belongs to the part of one gateway, and only that gateway gives it a name. This allocator is
// the member with the greatest hash of its ID and the address (rendezvous hashing). So two gateways that know of each
// other never choose the same address, whatever else differs between their stores, such as the networks and their
// exits.

const (
	maxSynthetic   = 1 << 14 // entries of one network
	syntheticShare = 16      // a device or branch holds at most this fraction of a network's entries
)

// metaSyntheticPart is 1 after OpenSyntheticPart has succeeded. It is not replicated, so a gateway whose store was
// replaced or restored must first learn again what it has allocated.
var metaSyntheticPart = []byte("msynthetic")

// Errors of AllocateSynthetic.
var (
	ErrSyntheticFull  = errors.New("all addresses of the network are in use")
	ErrSyntheticShare = errors.New("the device holds its whole share of the network's addresses")
	ErrSyntheticPart  = errors.New("this gateway has no address to give; another gateway may have one")
)

// OpenSyntheticPart lets this gateway allocate from now on, if its store has been equal to that of every older member.
// Until then, an older member may not know of this gateway, and may allocate in its part. The result has the members
// that are still awaited.
func (s *Store) OpenSyntheticPart(
	ctx context.Context, hasBeenInSync func(gateway.ID) bool,
) (awaited []gateway.ID, err error) {
	x := &s.synthetic
	x.mu.RLock()
	open := x.partOpen
	x.mu.RUnlock()
	if open {
		return nil, nil
	}
	admissions := s.config.Load().admissions()
	own := admissions[s.node]
	for id, a := range admissions {
		isOlder := cmp.Or(a.At.Compare(own.At), id.Compare(s.node)) < 0
		if isOlder && !hasBeenInSync(id) {
			awaited = append(awaited, id)
		}
	}
	if len(awaited) > 0 || !own.valid {
		slices.SortFunc(awaited, gateway.ID.Compare)
		return awaited, nil
	}
	err = s.submit(ctx, func(t *tx) error {
		t.SetNumber(metaSyntheticPart, 1)
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("open the own part of the synthetic addresses: %w", err)
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	x.partOpen = true
	return nil, nil
}

// syntheticAllocators returns the gateways among which the addresses are divided. A gateway that was removed or evicted keeps
// its part for as long as an address keeps its name, because it may have given out addresses that nobody else knows.
func (s *Store) syntheticAllocators() (allocators []gateway.ID) {
	c := s.config.Load()
	for id := range c.admissions() {
		allocators = append(allocators, id)
	}
	since := s.EarliestNow().Add(-(syntheticDays + 1) * 24 * time.Hour)
	for id, removal := range c.removed {
		a, _ := decodeAdmission(id[:], c.entity(admissionRef(id)))
		if removal.WallTime().After(since) && !a.Ephemeral { // ephemeral gateways may be replaced all the time
			allocators = append(allocators, id)
		}
	}
	for _, e := range c.evictions() {
		if e.At.After(since) {
			allocators = append(allocators, e.Node)
		}
	}
	return allocators
}

// syntheticAllocator returns the gateway in whose part an address is, or zero if there are no allocators.
func syntheticAllocator(a netip.Addr, allocators []gateway.ID) (allocator gateway.ID) {
	var greatest uint64
	number := uint64(binary.BigEndian.Uint32(a.AsSlice()))
	for _, id := range allocators {
		weight := mix(binary.BigEndian.Uint64(id[:]) ^ mix(binary.BigEndian.Uint64(id[8:])^number))
		if cmp.Or(cmp.Compare(weight, greatest), id.Compare(allocator)) > 0 {
			greatest = weight
			allocator = id
		}
	}
	return allocator
}

// mix is the finalizer of SplitMix64. All versions must agree on it.
func mix(x uint64) uint64 {
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}

// free yields the free addresses of an IPv4 prefix, in a cycle from the given index. The caller holds x.mu.
func (x *syntheticTable) free(prefix netip.Prefix, start uint32) iter.Seq[netip.Addr] {
	return func(yield func(netip.Addr) bool) {
		first := binary.BigEndian.Uint32(prefix.Addr().AsSlice())
		size := uint32(1) << (32 - prefix.Bits())
		for i := range size {
			var b [4]byte
			binary.BigEndian.PutUint32(b[:], first+(start+i)%size)
			a := netip.AddrFrom4(b)
			if _, taken := x.byAddress[a]; !taken && !yield(a) {
				return
			}
		}
	}
}

func syntheticCapacity(prefix netip.Prefix) int { return min(1<<(32-prefix.Bits()), maxSynthetic) }

// SyntheticUse returns how many addresses in the prefix of a domain network are not free, and how many may be. Both are
// 0 for the zero prefix.
func (s *Store) SyntheticUse(prefix netip.Prefix) (used, capacity int) {
	if !prefix.Addr().Is4() {
		return 0, 0
	}
	s.synthetic.mu.RLock()
	defer s.synthetic.mu.RUnlock()
	return s.synthetic.taken(prefix), syntheticCapacity(prefix)
}

// taken counts the addresses in a prefix that are not free. The caller holds x.mu.
func (x *syntheticTable) taken(prefix netip.Prefix) (n int) {
	for a := range x.byAddress {
		if prefix.Contains(a) {
			n++
		}
	}
	return n
}

// wildcardRoom returns how many more names the wildcards of a network may get. Its other domains have reserved room. The
// caller holds x.mu.
func (x *syntheticTable) wildcardRoom(n model.Network) int {
	prefix := n.DomainPrefix()
	room := syntheticCapacity(prefix) - x.taken(prefix)
	for _, name := range n.ExactDomains() {
		if _, ok := x.addressOf(name, prefix); !ok {
			room--
		}
	}
	return room
}

// checkLimits returns an error if a network has no room for a name of a holder. The caller holds x.mu.
func (x *syntheticTable) checkLimits(n model.Network, name, holder string) error {
	prefix := n.DomainPrefix()
	exact := n.ExactDomains()
	if slices.Contains(exact, name) {
		return nil
	}
	held := 0
	for a, entry := range x.byAddress {
		if entry.holder == holder && prefix.Contains(a) && !slices.Contains(exact, entry.name) {
			held++
		}
	}
	if held >= syntheticCapacity(prefix)/syntheticShare {
		return ErrSyntheticShare
	}
	if x.wildcardRoom(n) <= 0 {
		return ErrSyntheticFull
	}
	return nil
}

// SyntheticRoom returns the gateways whose parts of a domain network have a free address, sorted. isFull is true if no
// further name under a wildcard gets an address anyway.
func (s *Store) SyntheticRoom(n model.Network) (gateways []gateway.ID, isFull bool) {
	allocators := s.syntheticAllocators()
	x := &s.synthetic
	x.mu.RLock()
	defer x.mu.RUnlock()
	for a := range x.free(n.DomainPrefix(), 0) {
		if allocator := syntheticAllocator(a, allocators); !slices.Contains(gateways, allocator) {
			gateways = append(gateways, allocator)
		}
		if len(gateways) >= len(allocators) {
			break
		}
	}
	slices.SortFunc(gateways, gateway.ID.Compare)
	return gateways, x.wildcardRoom(n) <= 0
}

// AllocateSynthetic returns the address of a name in the domain network n, which must have a prefix. If the name has no
// address, it gets one from this gateway's part, at the expense of a device. The name is in lower case and has no final
// dot. Errors: ErrSyntheticFull, ErrSyntheticShare, ErrSyntheticPart, and those of a write. A refusal writes nothing.
func (s *Store) AllocateSynthetic(
	ctx context.Context, n model.Network, name string, device model.DeviceID,
) (netip.Addr, error) {
	if !isPlainName(name) {
		return netip.Addr{}, fmt.Errorf("%.80q is not a host name", name)
	}
	s.synthetic.allocating.Lock()
	defer s.synthetic.allocating.Unlock()
	if a, ok := s.SyntheticAddress(name, n.DomainPrefix()); ok {
		return a, nil
	}
	entry := syntheticEntry{name: name, holder: hex.EncodeToString(device[:8]), day: s.dayOfUse()}
	a, err := s.chooseSynthetic(n, entry)
	if err != nil {
		return netip.Addr{}, err
	}
	err = s.submit(ctx, s.unlessReadOnly(func(t *tx) error {
		e, err := t.Entity(syntheticRef(a))
		if err != nil {
			return err
		}
		if len(e.Cells) > 0 { // a merge, or a write whose caller has stopped waiting
			return ErrSyntheticPart
		}
		return t.PutOnly(syntheticRef(a), fieldUses, entry.element())
	}))
	if err != nil {
		return netip.Addr{}, fmt.Errorf("store the address of %s: %w", name, err)
	}
	return a, nil
}

// chooseSynthetic returns a free address of this gateway's part. The search starts at the hash of the name, so that a
// gateway that has lost entries is unlikely to give their addresses to other names.
func (s *Store) chooseSynthetic(n model.Network, entry syntheticEntry) (netip.Addr, error) {
	allocators := s.syntheticAllocators()
	x := &s.synthetic
	x.mu.RLock()
	defer x.mu.RUnlock()
	if err := x.checkLimits(n, entry.name, entry.holder); err != nil {
		return netip.Addr{}, err
	}
	if !x.partOpen {
		return netip.Addr{}, ErrSyntheticPart
	}
	for a := range x.free(n.DomainPrefix(), crc32.ChecksumIEEE([]byte(entry.name))) {
		if syntheticAllocator(a, allocators) == s.node {
			return a, nil
		}
	}
	return netip.Addr{}, ErrSyntheticPart
}
