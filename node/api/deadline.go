package api

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"time"
)

// A request may wait a long time in the backlog of a frozen gateway, or for the disk. Meanwhile its caller gives up and makes
// other changes at other gateways. If the request ran later, it would count as the newest change and overwrite those. So a
// change is not started after its caller has disconnected or its deadline has passed.

// answerTimeout is how long a client waits for an answer, unless the work grows with the number of devices.
const answerTimeout = 30 * time.Second

// deadlineHeader holds the name of a boot clock and the client's deadline on that clock, in nanoseconds. Unlike the wall clock,
// the boot clock cannot be set, and unlike the monotonic clock it runs while the host sleeps.
const deadlineHeader = "Gatemesh-Deadline"

var (
	errCallerGone = Errorf(Unavailable, "repeat it", "the request was dropped: its caller has gone")
	errTooLate    = Errorf(Unavailable, "repeat it", "the request was dropped: its deadline passed before the gateway could start it")
)

// setDeadline sets deadlineHeader from the deadline of the request's context.
func setDeadline(r *http.Request) {
	clock, now := bootClock()
	if at, ok := r.Context().Deadline(); ok && clock != "" {
		r.Header.Set(deadlineHeader, fmt.Sprintf("%s %d", clock, now+time.Until(at)))
	}
}

// pastDeadline reports whether the deadline in a deadlineHeader has passed. A deadline on another clock, as over a forwarded
// socket, never passes.
func pastDeadline(header string) bool {
	var theirs string
	var at time.Duration
	_, err := fmt.Sscanf(header, "%s %d", &theirs, &at)
	clock, now := bootClock()
	return err == nil && theirs == clock && now >= at
}

type connKey struct{}

// WithConn is an [http.Server.ConnContext] function that lets [Handler] detect a disconnected caller immediately.
func WithConn(ctx context.Context, c net.Conn) context.Context {
	return context.WithValue(ctx, connKey{}, c)
}

// callerContext is cancelled when the caller no longer waits for the response. Its Err method polls the socket, because package
// http detects a closed connection in a separate goroutine, which may run too late after a freeze.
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

// dropAbandoned rejects a change whose caller no longer waits. It passes other requests to next with a callerContext.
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

// unanswered returns the error for a request whose context ended before the response arrived.
func (c *Client) unanswered(ctx context.Context, method string) error {
	hint := "the gateway may be frozen, overloaded or waiting for its disk: look at its log"
	if method != http.MethodGet {
		hint = "it will not begin this change any more, but may have made it already: check before you repeat it"
	}
	return Hintf(hint, "no answer from the gateway at %s: %w", c.where, context.Cause(ctx))
}
