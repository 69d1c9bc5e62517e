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
)

func newMemo() memo { return memo{newHashKey(), new([memoRows][4]atomic.Uint64)} }

// locate returns the row of a packet and what stands for it there. The quote of an ICMP error does not count.
func (m *memo) locate(p *Packet, d Direction, flows *Flows, now time.Duration) (row *[4]atomic.Uint64, mark uint64) {
	tick := uint64(now >> tickBits)
	how := uint64(d) | uint64(p.kind)<<1 | uint64(p.flags)<<4 | tick/memoRows<<6
	hash := m.key.hash(p, d, how<<48^uint64(uintptr(unsafe.Pointer(flows)))) // other Flows have yet to record it
	return &m.rows[hash%memoRows], hash&^(memoRows-1) | tick%memoRows
}

func remembers(row *[4]atomic.Uint64, mark uint64) bool {
	return row[0].Load() == mark || row[1].Load() == mark || row[2].Load() == mark || row[3].Load() == mark
}

// remember takes the first place that is not of this second.
func remember(row *[4]atomic.Uint64, mark uint64) {
	i := 0
	for i < len(row)-1 && (row[i].Load()^mark)%memoRows == 0 {
		i++
	}
	row[i].Store(mark)
}
