package bench

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"strings"
	"sync"
	"time"

	"github.com/jedib0t/go-pretty/v6/text"

	"gatemesh/internal/loop"
	"gatemesh/internal/printable"
)

// maxQueued is how many bytes are buffered while the output blocks. Further text is dropped.
const maxQueued = 64 << 10

// Progress shows the user what a run is doing: as one updating line on a terminal, and otherwise as a new line every
// few seconds. Only Run writes to the output, so a blocked output cannot keep a run from undoing its changes.
type Progress struct {
	out   io.Writer
	width int // terminal width; 0 if out is not a terminal
	wake  chan struct{}

	mu     sync.Mutex // guards the fields below
	queue  bytes.Buffer
	status func() string   // nil when idle
	shown  int             // length of the status line on the terminal
	lines  int             // lines written for this status, if out is not a terminal
	since  time.Time       // when this status was set
	panel  func() []string // replaces the status line; nil if there is no panel
	height int             // number of the panel's lines on the terminal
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
	queued := p.queue.String()
	p.queue.Reset()
	p.mu.Unlock()
	if queued != "" {
		_, _ = io.WriteString(p.out, queued) // there is nowhere to report an error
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
	p.status, p.panel = status, nil
	p.lines = 0
	p.since = time.Now()
	p.draw()
}

// showPanel sets the function that returns the lines of a panel, which stays below the permanent lines until the next
// call of show. The lines may have colours. Only a terminal shows the panel.
func (p *Progress) showPanel(panel func() []string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.erase()
	p.status, p.panel = nil, panel
	p.draw()
}

// print prints permanent lines that may have colours. The terminal may be in raw mode. Unlike say, print trusts its
// text.
func (p *Progress) print(lines ...string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.erase()
	for _, line := range lines {
		if p.width > 0 {
			p.printf("%s\r\n", line)
		} else {
			p.printf("%s\n", text.StripEscape(line))
		}
	}
	p.draw()
}

// say prints a permanent line.
func (p *Progress) say(format string, args ...any) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.erase()
	p.printf("%s\n", printable.Text(fmt.Sprintf(format, args...)))
}

func (p *Progress) draw() {
	switch {
	case p.panel != nil && p.width > 0:
		p.drawPanel(p.panel())
	case p.status == nil:
	case p.width > 0: // no escape sequences: some Windows consoles lack them
		line := []rune(printable.Text(p.status()))
		line = line[:min(len(line), p.width-1)]
		p.printf("\r%-*s", p.shown, string(line))
		p.shown = len(line)
	// growing intervals, since a run may take hours
	case time.Since(p.since) >= time.Second/2+time.Duration(p.lines*p.lines)*2*time.Second:
		p.printf("%s\n", printable.Text(p.status()))
		p.lines++
	}
}

// drawPanel overwrites the previous panel, and leaves the cursor below the new panel. The terminal crops long lines,
// because a wrapped line would change the height.
func (p *Progress) drawPanel(lines []string) {
	const wrapOff, wrapOn, eraseLine, eraseBelow = "\x1b[?7l", "\x1b[?7h", "\x1b[K", "\x1b[J"
	frame := "\r" + strings.Repeat(text.CursorUp.Sprint(), p.height) + wrapOff
	for _, line := range lines {
		frame += eraseLine + line + "\r\n"
	}
	p.printf("%s", frame+wrapOn+eraseBelow)
	p.height = len(lines)
}

func (p *Progress) erase() {
	if p.height > 0 {
		p.drawPanel(nil)
	}
	if p.shown > 0 {
		p.printf("\r%s\r", strings.Repeat(" ", p.shown))
		p.shown = 0
	}
}
