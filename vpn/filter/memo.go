package filter

import (
	"sync/atomic"
	"time"
	"unsafe"
)

// memo remembers which packets have passed within the current second, so that a flow is looked up only that often. It ends
// with its Filter, so a change of the rules holds at once.
//
// A place holds a keyed hash of the packet, whose low bits chose the row and are replaced by the time.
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

// locate returns the row of a packet and what stands for it there. The quote of an ICMP error does not count.
func (m *memo) locate(p *Packet, d Direction, flows *Flows, now time.Duration) (row *[4]atomic.Uint64, mark uint64) {
	tick := uint64(now >> tickBits)
	how := uint64(d) | uint64(p.kind)<<2 | uint64(p.flags)<<5 | tick/memoRows<<7
	hash := m.key.hash(p, d, how<<48^uint64(uintptr(unsafe.Pointer(flows)))) // other Flows have yet to record it
	return &m.rows[hash%memoRows], hash&^(2*memoRows-1) | tick%memoRows
}

// remember takes the first place that is not of this second.
func remember(row *[4]atomic.Uint64, mark uint64) {
	i := 0
	for i < len(row)-1 && (row[i].Load()^mark)%memoRows == 0 {
		i++
	}
	row[i].Store(mark)
}
