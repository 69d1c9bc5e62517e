package filter

import (
	"crypto/rand"
	"iter"
	"math/bits"
	"net/netip"
	"runtime"
	"sync/atomic"
	"time"
	"unsafe"
)

const (
	shortLife    = 3 * time.Minute  // RFC 4787 REQ-5 requires at least two minutes
	longLife     = 24 * time.Hour   // of an established TCP connection
	refreshAfter = 30 * time.Second // so that a busy flow is seldom written and copied

	window   = 16      // slots probed per lookup
	minSlots = window  // 256 bytes
	ownSlots = 1 << 10 // guaranteed to every device: 16 KiB
	maxSlots = 1 << 17 // 2 MiB, for some 60,000 flows

	maxSharedSlots = 1 << 24 // total for all larger tables: 256 MiB
)

// sharedSlots counts the slots of all tables larger than ownSlots until the garbage collector frees them. It is global because
// it limits the memory of the process.
var sharedSlots atomic.Int64

func mayGrow(slots int) bool {
	return slots < ownSlots || slots < maxSlots && sharedSlots.Load()+int64(2*slots) <= maxSharedSlots
}

// entry is the packed state of a flow; 0: empty.
//
//	last use, in seconds on the caller's clock 32 │ exit or initiator 16 │ flags 4 │ the top of its hash 12
type entry uint64

const (
	taken       entry = 1 << 15
	uncopied    entry = 1 << 14 // see Copies
	established entry = 1 << 13
	closed      entry = 1 << 12

	stateBits       = established | closed
	answered        = stateBits // a third state: the SYN has been answered
	checkBits entry = 1<<12 - 1
)

func newEntry(used time.Duration, e Exit, state entry) entry {
	return entry(used/time.Second)<<32 | entry(e)<<16 | taken | uncopied | state
}

func checkOf(hash uint64) entry { return entry(hash >> 52) }

func (e entry) exit() Exit                          { return Exit(e >> 16) }
func (e entry) initiator() directions               { return directions(e >> 16) }
func (e entry) time() time.Duration                 { return time.Duration(int32(e>>32)) * time.Second }
func (e entry) age(now time.Duration) time.Duration { return now - e.time() }

func (e entry) lives(now time.Duration) bool {
	return e != 0 && (e.age(now) < shortLife || e&stateBits == established && e.age(now) < longLife)
}

// slot holds an entry. A writer claims the slot by swapping the entry, and then sets the hash. In between, the check bits do not
// match the hash, and readers skip the slot. A slot never becomes empty again.
type slot struct{ hash, entry atomic.Uint64 }

// load returns the hash and the entry, or zeros if the slot is empty or expired.
func (s *slot) load(now time.Duration) (uint64, entry) {
	hash, e := s.hash.Load(), entry(s.entry.Load())
	if e&checkBits != checkOf(hash) || !e.lives(now) {
		return 0, 0
	}
	return hash, e
}

// table is a hash table with open addressing. It holds the hashes of flows instead of their addresses.
type table struct {
	slots  []slot // the length is a power of two
	key    hashKey
	tidied atomic.Int64 // time of the last Tidy
}

func newTable(key hashKey, slots int) *table {
	t := &table{key: key, slots: make([]slot, slots)}
	if slots > ownSlots {
		sharedSlots.Add(int64(slots))
		runtime.AddCleanup(t, func(n int64) { sharedSlots.Add(-n) }, int64(slots))
	}
	return t
}

func (t *table) slot(hash, i uint64) *slot { return &t.slots[(hash+i)&uint64(len(t.slots)-1)] }

// find returns the unexpired entry with the given hash, or nil and 0.
func (t *table) find(hash uint64, now time.Duration) (*slot, entry) {
	for i := range uint64(window) {
		s := t.slot(hash, i)
		e := entry(s.entry.Load())
		if e == 0 {
			break
		}
		if s.hash.Load() == hash && e&checkBits == checkOf(hash) && e.lives(now) {
			return s, e
		}
	}
	return nil, 0
}

// put stores an entry, unless a newer entry has the same hash. It returns false if that would evict an unexpired entry and
// displace is false.
func (t *table) put(hash uint64, e entry, now time.Duration, displace bool) bool {
	e = e&^checkBits | checkOf(hash)
	for {
		s, old := t.find(hash, now)
		if s != nil && old.time() > e.time() {
			return true
		}
		if s == nil {
			if s, old = t.vacancy(hash, now); old.lives(now) && !displace {
				return false
			}
		}
		if s.entry.CompareAndSwap(uint64(old), uint64(e)) {
			s.hash.Store(hash)
			return true
		}
	}
}

// vacancy returns the first free slot for a hash, or else the least recently used slot.
func (t *table) vacancy(hash uint64, now time.Duration) (best *slot, old entry) {
	for i := range uint64(window) {
		s := t.slot(hash, i)
		e := entry(s.entry.Load())
		if !e.lives(now) {
			return s, e
		}
		if best == nil || e.time() < old.time() {
			best, old = s, e
		}
	}
	return best, old
}

// all yields the unexpired entries with their hashes.
func (t *table) all(now time.Duration) iter.Seq2[uint64, entry] {
	return func(yield func(uint64, entry) bool) {
		for i := range t.slots {
			if hash, e := t.slots[i].load(now); e != 0 && !yield(hash, e) {
				return
			}
		}
	}
}

func (t *table) putAll(from *table, now time.Duration) {
	for hash, e := range from.all(now) {
		t.put(hash, e, now, true)
	}
}

// hashKey is a table's secret key. It is copied to the device's next gateway, which hash/maphash would not allow.
type hashKey [8]uint64

const hashKeySize = 8 * len(hashKey{})

func newHashKey() hashKey {
	var b [hashKeySize]byte
	rand.Read(b[:])
	return decodeHashKey(b[:])
}

func decodeHashKey(b []byte) (k hashKey) {
	for i := range k {
		k[i] = be.Uint64(b[8*i:])
	}
	return k
}

// hash returns the same value for both directions of a flow. It is NH, the universal hash of UMAC (RFC 4418 §5.2.2), on 64-bit
// words, folded by one more keyed multiplication. Hashes are never exposed, so an attacker can only guess 64 bits.
func (k *hashKey) hash(p *Packet, d Direction, salt uint64) uint64 {
	device, other, ports := &p.Src, &p.Dst, uint64(p.SrcPort)<<16|uint64(p.DstPort)
	if d == ToDevice {
		device, other, ports = other, device, uint64(p.DstPort)<<16|uint64(p.SrcPort)
	}
	rest := ports | uint64(p.echo)<<32 | uint64(p.Protocol)<<48
	if p.kind == fragment {
		rest |= 1 << 63
	}
	a, b := halves(device), halves(other)
	hi, lo := bits.Mul64(a[0]+k[0], a[1]+k[1])
	hi2, lo2 := bits.Mul64(b[0]+k[2], b[1]+k[3])
	hi3, lo3 := bits.Mul64(rest+k[4], salt+k[5])
	lo, carry := bits.Add64(lo, lo2, 0)
	hi, _ = bits.Add64(hi, hi2, carry)
	lo, carry = bits.Add64(lo, lo3, 0)
	hi, _ = bits.Add64(hi, hi3, carry)
	hi, lo = bits.Mul64(hi^k[6], lo^k[7])
	return hi ^ lo
}

// halves returns the two halves of As16 as numbers. Calling As16 would cost more than the rest of the hash. TestHalves checks
// the layout of netip.Addr that this relies on.
func halves(a *netip.Addr) *[2]uint64 { return (*[2]uint64)(unsafe.Pointer(a)) }
