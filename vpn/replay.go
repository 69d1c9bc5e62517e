package vpn

import "golang.zx2c4.com/wireguard/replay"

// smallWindow is how many counters a window covers before it needs the memory of a full one: an idle device sends only
// a few keepalives under a key.
const smallWindow = 256

// window is a replay window. It starts as a small bitmap, and switches to wireguard-go's filter (RFC 6479, 8128 counters, 1 KB)
// at the first counter beyond smallWindow. The zero value is ready.
type window struct {
	seen  [smallWindow / 64]uint64 // one bit for each counter below smallWindow, while whole is nil
	whole *replay.Filter
}

// ValidateCounter reports whether a counter is below limit and new, and records it.
func (w *window) ValidateCounter(counter, limit uint64) bool {
	if w.whole != nil {
		return w.whole.ValidateCounter(counter, limit)
	}
	if counter >= limit {
		return false
	}
	if counter >= smallWindow {
		w.grow(limit)
		return w.whole.ValidateCounter(counter, limit)
	}
	block, bit := &w.seen[counter/64], uint64(1)<<(counter%64)
	fresh := *block&bit == 0
	*block |= bit
	return fresh
}

func (w *window) grow(limit uint64) {
	w.whole = new(replay.Filter)
	for i := range uint64(smallWindow) {
		if w.seen[i/64]&(1<<(i%64)) != 0 {
			w.whole.ValidateCounter(i, limit)
		}
	}
}
