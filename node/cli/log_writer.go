package cli

import (
	"io"
	"slices"
	"sync"
	"time"
)

const (
	logPatience = 50 * time.Millisecond // how long a component waits for its line to be written
	logFlush    = 5 * time.Second       // how long an exiting gateway waits for its last lines
	maxBacklog  = 1 << 20               // bytes
)

// logWriter keeps a log whose disk hangs, or whose reader has stopped, from stopping the gateway. It normally returns
// when the line is written, so that a crash loses no line. If that takes long, it keeps lines in memory until the log
// has caught up. It ignores errors, as slog does, and is safe for concurrent use.
type logWriter struct {
	w         io.Writer
	onDropped func(lines int) // called when the log has caught up after lines were dropped; may write

	mu      sync.Mutex    // guards the fields below
	backlog [][]byte      // lines that are not written yet
	size    int           // of the backlog, in bytes
	dropped int           // lines that did not fit into the backlog
	drained chan struct{} // closed when the backlog is empty; nil if it is empty
}

// Write implements [io.Writer].
func (l *logWriter) Write(line []byte) (int, error) {
	if l.add(line) {
		l.flush(logPatience)
	}
	return len(line), nil
}

// add appends a line to the backlog, and reports whether the backlog was empty.
func (l *logWriter) add(line []byte) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.size >= maxBacklog {
		l.dropped++
		return false
	}
	l.backlog = append(l.backlog, slices.Clone(line))
	l.size += len(line)
	if l.drained != nil {
		return false
	}
	l.drained = make(chan struct{})
	go l.drain() // nothing can end a write that hangs
	return true
}

// drain writes the backlog.
func (l *logWriter) drain() {
	l.mu.Lock()
	for len(l.backlog) > 0 {
		line := l.backlog[0]
		l.backlog = l.backlog[1:]
		l.size -= len(line)
		l.mu.Unlock()
		_, _ = l.w.Write(line)
		l.mu.Lock()
	}
	dropped := l.dropped
	l.dropped = 0
	l.backlog = nil
	close(l.drained)
	l.drained = nil
	l.mu.Unlock()
	if dropped > 0 {
		l.onDropped(dropped)
	}
}

// flush waits until all lines are written, but at most for the given time.
func (l *logWriter) flush(limit time.Duration) {
	l.mu.Lock()
	drained := l.drained
	l.mu.Unlock()
	if drained == nil {
		return
	}
	select {
	case <-drained:
	case <-time.After(limit):
	}
}
