package vpn

import (
	"math/bits"
	"net/netip"
	"sync/atomic"

	"github.com/gaissmai/bart"
)

// prefixTable is a longest-prefix-match table. Readers take no lock; the caller must serialize writers. The zero value is empty.
//
// Each update of the copy-on-write trie copies a path, about 4 KB with thousands of devices. Nearly all prefixes are single
// addresses, so those are kept in a hash table that is updated in place.
type prefixTable[T any] struct {
	buckets  atomic.Pointer[hostBuckets[T]] // nil: there are none yet
	hosts    int                            // number of entries in buckets
	networks atomic.Pointer[bart.Table[*T]] // nil: there are none yet
}

// hostBuckets is a chained hash table of single addresses. Its length is a power of two.
type hostBuckets[T any] []atomic.Pointer[host[T]]

type host[T any] struct {
	addr  netip.Addr
	value *T
	next  atomic.Pointer[host[T]] // kept after removal, for concurrent readers
}

// find returns the entry for addr, or nil, and the link that points or would point to it.
func (b hostBuckets[T]) find(addr netip.Addr) (*host[T], *atomic.Pointer[host[T]]) {
	a := addr.As16() // the hash needs no key: only the cluster chooses what is in the table
	hi, lo := bits.Mul64(le.Uint64(a[:])^0x9e3779b97f4a7c15, be.Uint64(a[8:])^0xd6e8feb86659fd93)
	link := &b[(hi^lo)&uint64(len(b)-1)]
	for {
		h := link.Load()
		if h == nil || h.addr == addr {
			return h, link
		}
		link = &h.next
	}
}

// lookup returns nil if no prefix contains the address.
func (t *prefixTable[T]) lookup(addr netip.Addr) (v *T) {
	if v = t.hostValue(addr); v == nil {
		if networks := t.networks.Load(); networks != nil {
			v, _ = networks.Lookup(addr)
		}
	}
	return v
}

func (t *prefixTable[T]) hostValue(addr netip.Addr) *T {
	if b := t.buckets.Load(); b != nil {
		if h, _ := b.find(addr); h != nil {
			return h.value
		}
	}
	return nil
}

// get returns the value of exactly that prefix, or nil.
func (t *prefixTable[T]) get(p netip.Prefix) (v *T) {
	if p.IsSingleIP() {
		return t.hostValue(p.Addr())
	}
	if networks := t.networks.Load(); networks != nil {
		v, _ = networks.Get(p)
	}
	return v
}

// set changes the value of a canonical prefix; nil removes it.
func (t *prefixTable[T]) set(p netip.Prefix, v *T) {
	if t.get(p) == v {
		return
	}
	if p.IsSingleIP() {
		t.setHost(p.Addr(), v)
		return
	}
	switch networks := t.networks.Load(); {
	case v == nil:
		t.networks.Store(networks.DeletePersist(p))
	case networks == nil:
		t.networks.Store(new(bart.Table[*T]).InsertPersist(p, v))
	default:
		t.networks.Store(networks.InsertPersist(p, v))
	}
}

func (t *prefixTable[T]) setHost(addr netip.Addr, v *T) {
	old, link := t.resized().find(addr)
	var next *host[T]
	if old != nil {
		next = old.next.Load()
		t.hosts--
	}
	if v != nil {
		h := &host[T]{addr: addr, value: v}
		h.next.Store(next)
		next = h
		t.hosts++
	}
	link.Store(next)
}

// resized returns the buckets, after rehashing if there are too few or far too many.
func (t *prefixTable[T]) resized() hostBuckets[T] {
	var old hostBuckets[T]
	if b := t.buckets.Load(); b != nil {
		old = *b
	}
	want := 16 << bits.Len(uint(t.hosts/16))
	if want <= len(old) && len(old) <= 4*want {
		return old
	}
	buckets := make(hostBuckets[T], want)
	for i := range old {
		for h := old[i].Load(); h != nil; h = h.next.Load() {
			_, link := buckets.find(h.addr)
			link.Store(&host[T]{addr: h.addr, value: h.value})
		}
	}
	t.buckets.Store(&buckets)
	return buckets
}
