package diagnostics

import (
	"cmp"
	"context"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"
)

// Limits of a [Log]. Sizes are in bytes.
const (
	logAge   = time.Hour
	logSize  = 1 << 20
	maxValue = 1 << 10

	lineOverhead, attrOverhead = 96, 40 // memory used by the structs themselves
)

// Log keeps the last hour of log lines in memory, at level Info and above. Lines are grouped by their message. When the
// Log is full, it drops the oldest line of the largest group, so that a flood of one message displaces only its own
// lines. The Log uses no timer.
type Log struct {
	now func() time.Time

	mu       sync.Mutex // guards the fields below
	messages map[string]*sameMessage
	size     int
	count    uint64 // number of lines logged so far
	lost     int    // dropped lines whose message has no line left to hold the count
}

type sameMessage struct {
	lines []line // oldest first; not empty
	size  int
}

type line struct {
	number  uint64
	time    time.Time
	level   slog.Level
	message string
	attrs   []attr
	dropped int // earlier lines with this message that were dropped
}

type attr struct {
	key, value string
	plain      bool // a number, boolean, time or duration
}

func (l line) size() int {
	n := lineOverhead + len(l.message)
	for _, a := range l.attrs {
		n += attrOverhead + len(a.value)
	}
	return n
}

// NewLog returns an empty Log that reads the time from the given clock.
func NewLog(now func() time.Time) *Log { return &Log{now: now, messages: map[string]*sameMessage{}} }

// Tee returns a logger that writes to both next and the Log.
func (l *Log) Tee(next *slog.Logger) *slog.Logger {
	return slog.New(slog.NewMultiHandler(next.Handler(), handler{log: l}))
}

func (l *Log) add(x line) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.count++
	x.number = l.count
	x.time = l.now()
	m := l.messages[x.message]
	if m == nil {
		m = &sameMessage{}
		l.messages[x.message] = m
	}
	m.lines = append(m.lines, x)
	m.size += x.size()
	l.size += x.size()
	l.expire(m, x.time)
	for l.size > logSize {
		largest := &sameMessage{}
		for _, m := range l.messages {
			l.expire(m, x.time)
			if m.size > largest.size {
				largest = m
			}
		}
		if l.size <= logSize {
			break
		}
		dropped := l.shift(largest).dropped + 1
		if len(largest.lines) > 0 {
			largest.lines[0].dropped = dropped
		} else {
			l.lost += dropped
		}
	}
}

func (l *Log) expire(m *sameMessage, now time.Time) {
	for len(m.lines) > 0 && now.Sub(m.lines[0].time) > logAge {
		l.shift(m)
	}
}

// shift removes the oldest line of a message, and returns it.
func (l *Log) shift(m *sameMessage) line {
	x := m.lines[0]
	m.lines[0] = line{}
	m.lines = m.lines[1:]
	m.size -= x.size()
	l.size -= x.size()
	if len(m.lines) == 0 {
		delete(l.messages, x.message)
	}
	return x
}

// excerpt is a snapshot of a Log.
type excerpt struct {
	lines   []line // oldest first
	dropped int
}

// Read implements Part.Read for the log.
func (l *Log) Read(context.Context) (any, error) {
	l.mu.Lock()
	e := excerpt{dropped: l.lost}
	now := l.now()
	for _, m := range l.messages {
		l.expire(m, now)
		if len(m.lines) > 0 {
			e.lines = append(e.lines, m.lines...)
			e.dropped += m.lines[0].dropped
		}
	}
	l.mu.Unlock()
	slices.SortFunc(e.lines, func(a, b line) int { return cmp.Compare(a.number, b.number) })
	return e, nil
}

// handler is the [slog.Handler] of a Log.
type handler struct {
	log   *Log
	group string // prefix of each key
	attrs []attr
}

func (handler) Enabled(_ context.Context, level slog.Level) bool { return level >= slog.LevelInfo }

func (h handler) Handle(_ context.Context, r slog.Record) error {
	attrs := append(make([]attr, 0, len(h.attrs)+r.NumAttrs()), h.attrs...)
	for a := range r.Attrs {
		attrs = append(attrs, h.attr(a))
	}
	h.log.add(line{level: r.Level, message: shorten(r.Message), attrs: attrs})
	return nil
}

func (h handler) WithAttrs(attrs []slog.Attr) slog.Handler {
	h.attrs = slices.Clip(h.attrs)
	for _, a := range attrs {
		h.attrs = append(h.attrs, h.attr(a))
	}
	return h
}

func (h handler) WithGroup(name string) slog.Handler {
	h.group += name + "."
	return h
}

func (h handler) attr(a slog.Attr) attr {
	switch v := a.Value.Resolve(); v.Kind() {
	case slog.KindTime:
		return attr{h.group + a.Key, v.Time().UTC().Format(timeFormat), true}
	case slog.KindBool, slog.KindDuration, slog.KindFloat64, slog.KindInt64, slog.KindUint64:
		return attr{h.group + a.Key, v.String(), true}
	default:
		return attr{h.group + a.Key, shorten(v.String()), false}
	}
}

// shorten truncates text to maxValue bytes at a word boundary, because the scrubber would not recognize half a key.
func shorten(text string) string {
	if len(text) <= maxValue {
		return text
	}
	return text[:strings.LastIndexByte(text[:maxValue], ' ')+1] + "…"
}
