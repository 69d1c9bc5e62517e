package mesh

import (
	"log/slog"
	"sync"
	"time"
)

// LimitedLog rate-limits warnings that unauthenticated hosts can cause, so that they cannot fill the log. It writes
// each message at most once a minute, with a count of the suppressed repeats. Repeats are logged at level Debug.
type LimitedLog struct {
	log *slog.Logger

	mu    sync.Mutex // guards lines
	lines map[string]limitedLine
}

// limitedLine is the state of one message.
type limitedLine struct {
	at         time.Time
	suppressed int // number of repeats suppressed since the message was last logged
}

const limitedInterval = time.Minute

// NewLimitedLog returns a LimitedLog that writes to log.
func NewLimitedLog(log *slog.Logger) *LimitedLog {
	return &LimitedLog{log: log, lines: map[string]limitedLine{}}
}

// Warn logs msg, which must be a constant.
func (l *LimitedLog) Warn(msg string, args ...any) {
	l.mu.Lock()
	now := time.Now()
	line := l.lines[msg]
	due := now.Sub(line.at) >= limitedInterval
	if due {
		l.lines[msg] = limitedLine{at: now}
	} else {
		l.lines[msg] = limitedLine{line.at, line.suppressed + 1}
	}
	l.mu.Unlock()
	switch {
	case !due:
		l.log.Debug(msg, args...)
	case line.suppressed > 0:
		l.log.Warn(msg, append(args, "not_shown", line.suppressed)...)
	default:
		l.log.Warn(msg, args...)
	}
}
