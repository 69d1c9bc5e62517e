package rpc

import (
	"context"
	"sync"
)

// runningRequests lets the arrivals of one request run one after the other. An operation reads the configuration before
// and after its write, so it would otherwise see half of what its repetition does. The zero value is ready for use.
type runningRequests struct {
	mu    sync.Mutex                // guards ended
	ended map[Request]chan struct{} // has the requests that run; a channel is closed when its request has ended
}

// alone calls run when no other arrival of the request runs. It fails if the caller has gone or has lost access while
// it waited.
func (q *runningRequests) alone(ctx context.Context, id Request, run func()) error {
	for other := q.begin(id); other != nil; other = q.begin(id) {
		select {
		case <-other:
		case <-ctx.Done():
			return errCallerGone
		}

		if ctx.Err() != nil { // polls the connection and the deadline, see callerContext
			return context.Cause(ctx)
		}

		if err := authorizeAgain(ctx); err != nil {
			return err
		}
	}

	defer q.end(id)
	run()
	return nil
}

// begin records that a request runs, and returns nil. If it runs already, begin returns its channel.
func (q *runningRequests) begin(id Request) (other <-chan struct{}) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if ended, runs := q.ended[id]; runs {
		return ended
	}

	if q.ended == nil {
		q.ended = map[Request]chan struct{}{}
	}
	q.ended[id] = make(chan struct{})
	return nil
}

func (q *runningRequests) end(id Request) {
	q.mu.Lock()
	defer q.mu.Unlock()
	close(q.ended[id])
	delete(q.ended, id)
}
