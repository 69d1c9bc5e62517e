package filter

import (
	"sync/atomic"
	"time"
	"unsafe"
)

// memo caches which packets have passed in the current second, so that a flow is looked up only once a second. Each Filter has
// its own memo, so a rule change takes effect at once.
//
// Each slot holds a keyed hash of a packet. The hash's low bits select the row, and are replaced by the time in the slot.
type memo struct {
	key  hashKey
	rows *[memoRows][4]atomic.Uint64
}

const (
	memoRows = 1 << 13 // 256 KiB
	tickBits = 30      // 2^30 ns

	withDevice = memoRows // the bit above the time: the other end is a device
)

func newMemo() memo { return memo{newHashKey(), new([memoRows][4]atomic.Uint64)} }

// locate returns a packet's row and the value that represents the packet in that row. It ignores the quote in an ICMP error.
func (m *memo) locate(p *Packet, d Direction, flows *Flows, now time.Duration) (row *[4]atomic.Uint64, mark uint64) {
	tick := uint64(now >> tickBits)
	how := uint64(d) | uint64(p.kind)<<2 | uint64(p.flags)<<5 | tick/memoRows<<7
	hash := m.key.hash(p, d, how<<48^uint64(uintptr(unsafe.Pointer(flows)))) // a different Flows must record the packet again
	return &m.rows[hash%memoRows], hash&^(2*memoRows-1) | tick%memoRows
}

// remember stores mark in the row's first slot that is not from the current second, or else in the last slot.
func remember(row *[4]atomic.Uint64, mark uint64) {
	i := 0
	for i < len(row)-1 && (row[i].Load()^mark)%memoRows == 0 {
		i++
	}
	row[i].Store(mark)
}
