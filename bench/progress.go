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

// maxQueued is how many bytes are buffered while the output blocks. Further text is dropped.
const maxQueued = 64 << 10

// Progress shows the user what a run is doing: as one updating line on a terminal, and otherwise as a new line every few
// seconds. Only Run writes to the output, so a blocked output cannot keep a run from undoing its changes.
type Progress struct {
	out   io.Writer
	width int // terminal width; 0 if out is not a terminal
	wake  chan struct{}

	mu     sync.Mutex // guards the fields below
	queue  bytes.Buffer
	status func() string // nil when idle
	shown  int           // length of the status line on the terminal
	lines  int           // lines written for this status, if out is not a terminal
	since  time.Time     // when this status was set
}

// NewProgress returns a Progress that writes to out. width is the terminal's width, or 0 if out is not a terminal.
func NewProgress(out io.Writer, width int) *Progress {
	return &Progress{out: out, width: width, wake: make(chan struct{}, 1)}
}

// Run writes queued messages and updates the status line until ctx is done, and then flushes the rest.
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
		_, _ = io.WriteString(p.out, text) // there is nowhere to report an error
	}
}

// printf queues text for Run. The caller holds mu.
func (p *Progress) printf(format string, args ...any) {
	if p.queue.Len() < maxQueued {
		fmt.Fprintf(&p.queue, format, args...)
	}
	loop.Wake(p.wake)
}

// show sets the function that returns the status line. That function may be called from any goroutine.
func (p *Progress) show(status func() string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.erase()
	p.status, p.lines, p.since = status, 0, time.Now()
	p.draw()
}

// say prints a permanent line.
func (p *Progress) say(format string, args ...any) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.erase()
	p.printf("%s\n", printable(fmt.Sprintf(format, args...)))
}

func (p *Progress) draw() {
	switch {
	case p.status == nil:
	case p.width > 0: // no escape sequences: some Windows consoles lack them
		line := []rune(printable(p.status()))
		line = line[:min(len(line), p.width-1)]
		p.printf("\r%-*s", p.shown, string(line))
		p.shown = len(line)
	case time.Since(p.since) >= time.Second/2+time.Duration(p.lines*p.lines)*2*time.Second: // growing intervals, since a run may take hours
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
