package vpn

import (
	"context"
	"errors"
	"log/slog"
	"syscall"
	"time"

	"gatemesh/internal/loop"
)

const (
	// a read that fails after more than this time is assumed to have waited for data
	failsAtOnce  = 50 * time.Millisecond
	failingFor   = 5 * time.Second // reads that keep failing for this long have failed permanently
	warnInterval = time.Minute     // minimum time between two warnings of one reading goroutine
)

// readBackoff is the pause after a failed read.
var readBackoff = loop.Backoff{Min: time.Millisecond, Max: time.Second}

// backoff delays a loop whose reads fail. It logs one warning per warnInterval.
type backoff struct {
	log    *slog.Logger
	wait   time.Duration
	warned time.Time // zero: never
	first  time.Time // start of the current series of immediate failures; zero: none
	until  time.Time // end of the last pause
}

// failed logs the error and pauses. It returns false if ctx is done.
func (b *backoff) failed(ctx context.Context, doing string, err error) bool {
	level := slog.LevelDebug
	if now := time.Now(); b.warned.IsZero() || now.Sub(b.warned) >= warnInterval {
		level = slog.LevelWarn
		b.warned = now
	}
	b.log.Log(ctx, level, doing, "error", err)
	var system syscall.Errno
	now := time.Now()
	if !errors.As(err, &system) || system == syscall.ENOBUFS || system == syscall.ENOMEM {
		b.first = time.Time{}
	} else if b.first.IsZero() || now.Sub(b.until) > failsAtOnce {
		b.first = now
	}
	b.wait = readBackoff.Next(b.wait)
	awake := sleep(ctx, b.wait)
	b.until = time.Now()
	return awake
}

// lasting reports whether reads have been failing for at least failingFor. Only reads that fail immediately count. A
// read that fails after waiting for data does not count, because that can happen on an idle host. Neither do memory
// shortages and unparsable datagrams.
func (b *backoff) lasting() bool { return !b.first.IsZero() && b.until.Sub(b.first) >= failingFor }

func (b *backoff) succeeded() { b.wait, b.first = 0, time.Time{} }

// sleep returns false if ctx is done before d has passed.
func sleep(ctx context.Context, d time.Duration) bool {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-ctx.Done():
		return false
	case <-timer.C:
		return true
	}
}

// tokenBucket is a rate limiter. It stores only the time at which it was empty; its token count is the time since then,
// multiplied by the rate.
type tokenBucket struct{ empty time.Duration }

// take takes a token if there is one. At most burst tokens accumulate.
func (b *tokenBucket) take(rate, burst int, now time.Duration) bool {
	each := time.Second / time.Duration(rate)
	b.empty = max(b.empty, now-each*time.Duration(burst))
	if now-b.empty < each {
		return false
	}
	b.empty += each
	return true
}
