package api

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"time"
)

// A request may wait for long in the backlog of a gateway that is frozen, or for its disk. Its caller gives up and makes
// other changes at other gateways. Carried out later, the request would count as the newest change and undo them. So
// nothing is begun for a caller who has gone, or after the caller's deadline.

// answerTimeout is how long a client waits for an answer, unless the work grows with the number of devices.
const answerTimeout = 30 * time.Second

// deadlineHeader holds the name of a boot clock and the nanoseconds on it at which the client gives up. Unlike the wall
// clock nobody sets it, and unlike the monotonic clock it runs while the host sleeps.
const deadlineHeader = "Gatemesh-Deadline"

var (
	errCallerGone = Errorf(Unavailable, "repeat it", "the request was dropped: its caller has gone")
	errTooLate    = Errorf(Unavailable, "repeat it", "the request was dropped: the gateway got to it after its deadline")
)

// setDeadline tells the gateway the deadline of a request's context.
func setDeadline(r *http.Request) {
	clock, now := bootClock()
	if at, ok := r.Context().Deadline(); ok && clock != "" {
		r.Header.Set(deadlineHeader, fmt.Sprintf("%s %d", clock, now+time.Until(at)))
	}
}

// pastDeadline reports whether the time in a deadlineHeader has come. One of another clock, as over a forwarded socket,
// never does.
func pastDeadline(header string) bool {
	var theirs string
	var at time.Duration
	_, err := fmt.Sscanf(header, "%s %d", &theirs, &at)
	clock, now := bootClock()
	return err == nil && theirs == clock && now >= at
}

type connKey struct{}

// WithConn is an [http.Server]'s ConnContext with which [Handler] sees at once that a caller has gone.
func WithConn(ctx context.Context, c net.Conn) context.Context {
	return context.WithValue(ctx, connKey{}, c)
}

// callerContext ends when nobody waits for the answer to a request. Its Err asks the kernel: package http notices a
// closed connection in a goroutine of its own, which after a freeze may run too late.
type callerContext struct {
	context.Context
	cancel   context.CancelCauseFunc
	deadline string // as in deadlineHeader
}

func (c callerContext) Err() error {
	if conn, ok := c.Value(connKey{}).(*net.UnixConn); ok && hungUp(conn) {
		c.cancel(errCallerGone)
	} else if pastDeadline(c.deadline) {
		c.cancel(errTooLate)
	}
	return c.Context.Err()
}

// dropAbandoned passes a change on to next only if its caller still waits, and with a callerContext.
func dropAbandoned(next http.Handler, log *slog.Logger) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		inner, cancel := context.WithCancelCause(r.Context())
		defer cancel(nil)
		ctx := callerContext{inner, cancel, r.Header.Get(deadlineHeader)}
		if r.Method != http.MethodGet && ctx.Err() != nil {
			log.Warn("request dropped: its caller no longer waits", "method", r.Method, "path", r.URL.Path)
			Refuse(w, context.Cause(ctx))
			return
		}
		next.ServeHTTP(w, r.WithContext(ctx))
	})
}

// unanswered is the error of a request whose context ended before the answer came.
func (c *Client) unanswered(ctx context.Context, method string) error {
	hint := "it may be frozen, overloaded or waiting for its disk: look at its log"
	if method != http.MethodGet {
		hint = "it will not begin this change any more, but may have made it already: check before you repeat it"
	}
	return Hintf(hint, "no answer from the gateway at %s: %w", c.where, context.Cause(ctx))
}
