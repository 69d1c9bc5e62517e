package bench

import (
	"context"
	"fmt"
	"io"
	"strings"
	"sync"
	"time"
)

// Progress tells a person what a run is doing: in one line that changes at a terminal, and in a line every few
// seconds elsewhere.
type Progress struct {
	out   io.Writer
	width int // of the terminal; 0: out is none

	mu     sync.Mutex    // guards the fields below, and out
	status func() string // nil: nothing is going on
	shown  int           // characters of the terminal's line
	lines  int           // written elsewhere for this status
	since  time.Time     // of this status
}

// NewProgress returns a Progress that writes to a terminal of that many columns, or for 0 to anything else.
func NewProgress(out io.Writer, width int) *Progress { return &Progress{out: out, width: width} }

// Run keeps the line up to date until ctx ends.
func (p *Progress) Run(ctx context.Context) {
	for sleep(ctx, 200*time.Millisecond) == nil {
		p.mu.Lock()
		p.draw()
		p.mu.Unlock()
	}
	p.show(nil)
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
	fmt.Fprintln(p.out, printable(fmt.Sprintf(format, args...)))
}

func (p *Progress) draw() {
	switch {
	case p.status == nil:
	case p.width > 0: // without escape sequences, which not every console of Windows knows
		line := []rune(printable(p.status()))
		line = line[:min(len(line), p.width-1)]
		fmt.Fprintf(p.out, "\r%-*s", p.shown, string(line))
		p.shown = len(line)
	case time.Since(p.since) >= time.Second/2+time.Duration(p.lines*p.lines)*2*time.Second: // ever more seldom, for a run of hours
		fmt.Fprintln(p.out, printable(p.status()))
		p.lines++
	}
}

func (p *Progress) erase() {
	if p.shown > 0 {
		fmt.Fprint(p.out, "\r"+strings.Repeat(" ", p.shown)+"\r")
		p.shown = 0
	}
}
