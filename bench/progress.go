package bench

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"strings"
	"sync"
	"time"

	"gatemesh/node/loop"
)

// maxQueued is how many bytes may wait for an output that blocks. Further text is dropped.
const maxQueued = 64 << 10

// Progress tells a person what a run is doing: in one line that changes at a terminal, and in a line every few
// seconds elsewhere. Only Run writes, so that an output that blocks does not keep a run from undoing its changes.
type Progress struct {
	out   io.Writer
	width int // of the terminal; 0: out is none
	wake  chan struct{}

	mu     sync.Mutex // guards the fields below
	queue  bytes.Buffer
	status func() string // nil: nothing is going on
	shown  int           // characters of the terminal's line
	lines  int           // written elsewhere for this status
	since  time.Time     // of this status
}

// NewProgress returns a Progress that writes to a terminal of that many columns, or for 0 to anything else.
func NewProgress(out io.Writer, width int) *Progress {
	return &Progress{out: out, width: width, wake: make(chan struct{}, 1)}
}

// Run writes what is said, and keeps the line up to date, until ctx ends and all is written.
func (p *Progress) Run(ctx context.Context) {
	ticker := time.NewTicker(200 * time.Millisecond)
	defer ticker.Stop()
	for ctx.Err() == nil {
		select {
		case <-ctx.Done():
		case <-p.wake:
			p.flush()
		case <-ticker.C:
			p.mu.Lock()
			p.draw()
			p.mu.Unlock()
		}
	}
	p.show(nil)
	p.flush()
}

func (p *Progress) flush() {
	p.mu.Lock()
	text := p.queue.String()
	p.queue.Reset()
	p.mu.Unlock()
	if text != "" {
		_, _ = io.WriteString(p.out, text) // there is no other place to tell
	}
}

// printf queues text for Run. The caller holds mu.
func (p *Progress) printf(format string, args ...any) {
	if p.queue.Len() < maxQueued {
		fmt.Fprintf(&p.queue, format, args...)
	}
	loop.Wake(p.wake)
}

// show replaces the function that says what is going on. Any goroutine may call that.
func (p *Progress) show(status func() string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.erase()
	p.status, p.lines, p.since = status, 0, time.Now()
	p.draw()
}

// say writes a line that stays.
func (p *Progress) say(format string, args ...any) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.erase()
	p.printf("%s\n", printable(fmt.Sprintf(format, args...)))
}

func (p *Progress) draw() {
	switch {
	case p.status == nil:
	case p.width > 0: // without escape sequences, which not every console of Windows knows
		line := []rune(printable(p.status()))
		line = line[:min(len(line), p.width-1)]
		p.printf("\r%-*s", p.shown, string(line))
		p.shown = len(line)
	case time.Since(p.since) >= time.Second/2+time.Duration(p.lines*p.lines)*2*time.Second: // ever more seldom, for a run of hours
		p.printf("%s\n", printable(p.status()))
		p.lines++
	}
}

func (p *Progress) erase() {
	if p.shown > 0 {
		p.printf("\r%s\r", strings.Repeat(" ", p.shown))
		p.shown = 0
	}
}
