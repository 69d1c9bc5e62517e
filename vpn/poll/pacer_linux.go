package poll

import "time"

const (
	nap    = 150 * time.Microsecond // the kernel's timer slack adds 50 µs
	dense  = 150 * time.Microsecond // between packets on average, up to which a nap can gather some
	sparse = 600 * time.Microsecond // between two wake-ups: the stream has paused
	bulk   = 32 << 10               // bytes that are worth a wake-up of their own

	roundLength = 32   // wake-ups that are judged together
	maxPatience = 1024 // rounds
)

// pacer decides whether a reader that has found nothing naps before it waits, so that the next packets come together.
// It watches a round of wake-ups, and naps in the next ones if packets came densely, but few at a time. It goes on
// while naps gather packets and the stream keeps its rate. A sender that waits for answers slows down instead, and then
// the pacer waits four times as long before each new try. The zero value is ready.
type pacer struct {
	wokeAt time.Duration
	bytes  int // since wokeAt

	began          time.Duration // the round
	wakes, packets int           // in the round

	spacing  time.Duration // between packets before the naps began; 0: no naps
	patience int           // rounds without naps after the last failure
	left     int           // of these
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
		p.judge((now - p.began) / time.Duration(max(p.packets, 1)))
	}
	p.began, p.wakes, p.packets = now, 0, 0
}

// judge ends a round in which packets came with that spacing.
func (p *pacer) judge(spacing time.Duration) {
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

// naps reports whether to nap before the next wait. Some waits are without: during naps another thread may have become
// the poller, which each packet wakes in vain until the reader's goroutine moves there.
func (p *pacer) naps() bool { return p.spacing > 0 && p.bytes < bulk && p.wakes%(roundLength/2) != 0 }
