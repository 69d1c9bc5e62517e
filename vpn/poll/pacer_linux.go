package poll

import "time"

const (
	nap    = 150 * time.Microsecond // the kernel's timer slack adds 50 µs
	dense  = 150 * time.Microsecond // maximum mean packet spacing at which a nap can batch packets
	sparse = 600 * time.Microsecond // a longer gap between wake-ups means that the stream has paused
	bulk   = 32 << 10               // bytes that justify their own wake-up

	roundLength = 32   // wake-ups per measurement round
	maxPatience = 1024 // rounds
)

// pacer decides whether a reader that found no data sleeps briefly (naps) before it waits, so that the next packets are read as
// a batch. It measures a round of wake-ups, and starts napping if packets arrived densely but few at a time. It continues while
// naps batch packets and the stream keeps its rate. A sender that waits for replies slows down instead; the pacer then backs
// off, four times as long after each failure. The zero value is ready.
type pacer struct {
	wokeAt time.Duration
	bytes  int // since wokeAt

	began          time.Duration // start of the current round
	wakes, packets int           // in the round

	spacing  time.Duration // mean packet spacing before the naps began; 0: not napping
	patience int           // length of the backoff after the last failure, in rounds
	left     int           // remaining rounds of the backoff
}

// got records a read.
func (p *pacer) got(packets, bytes int) {
	p.packets += packets
	p.bytes += bytes
}

// woke records the end of a wait.
func (p *pacer) woke(now time.Duration) {
	p.wakes++
	steady := now-p.wokeAt < sparse && p.bytes < bulk
	p.wokeAt, p.bytes = now, 0
	switch {
	case !steady:
		p.spacing = 0
	case p.wakes < roundLength:
		return
	default:
		p.endRound((now - p.began) / time.Duration(max(p.packets, 1)))
	}
	p.began, p.wakes, p.packets = now, 0, 0
}

// endRound evaluates a round whose packets had the given mean spacing.
func (p *pacer) endRound(spacing time.Duration) {
	switch {
	case p.spacing == 0 && p.left > 0:
		p.left--
	case p.spacing == 0:
		if spacing <= dense {
			p.spacing = spacing
		}
	case p.packets >= roundLength*3/2 && spacing <= p.spacing*4/3:
		p.patience /= 4
	default:
		p.patience = min(max(4*p.patience, 1), maxPatience)
		p.spacing, p.left = 0, p.patience
	}
}

// naps reports whether to nap before the next wait. Some waits skip the nap: another thread may have become the network poller
// meanwhile, and each packet wakes it needlessly until the reader's goroutine moves to that thread.
func (p *pacer) naps() bool { return p.spacing > 0 && p.bytes < bulk && p.wakes%(roundLength/2) != 0 }
