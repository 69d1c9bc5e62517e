package rpc

import (
	"context"
	"maps"
	"net/http"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/internal/loop"
	"gatemesh/node/api"
)

// recheckInterval is how often the caller of an open response is authenticated again, so that a revocation ends it.
const recheckInterval = 500 * time.Millisecond

// serveUntilRevoked passes a request to next, and ends the response when its caller loses access.
//
// A change may itself end its caller's access, as a logout or an eviction does. It must complete and be answered. So a
// change is never cancelled, and its caller is first checked one recheckInterval after the response has begun.
func serveUntilRevoked(op *api.Operation, next http.Handler, w http.ResponseWriter, r *http.Request) {
	out := &revocableWriter{ResponseWriter: w, header: w.Header().Clone(), begun: make(chan struct{})}
	watching, stop := context.WithCancel(context.WithoutCancel(r.Context()))
	reading, cancel := context.WithCancel(r.Context())
	defer cancel()

	onlyReads := op.Method == http.MethodGet || op.ReadOnly
	if onlyReads {
		r = r.WithContext(reading)
	}

	var watcher errgroup.Group
	watcher.Go(func() error {
		if !onlyReads && !loop.Wait(watching, out.begun, nil) {
			return nil
		}

		for loop.Sleep(watching, recheckInterval) == nil {
			if reason := authorizeAgain(watching); reason != nil {
				out.revoke(reason)
				cancel()
				break
			}
		}
		return nil
	})

	endWatch := func() {
		stop()
		_ = watcher.Wait() // never fails
	}
	defer endWatch() // next may panic, and w must not be used afterwards

	next.ServeHTTP(out, r)
	endWatch()
	out.finish()
}

// revocableWriter is a response that takes no data after a revocation.
type revocableWriter struct {
	http.ResponseWriter
	header http.Header   // as it was before the handler ran
	begun  chan struct{} // closed when the response has begun

	mu       sync.Mutex // guards the fields below
	hasBegun bool
	writing  bool  // a call of the ResponseWriter is under way
	reason   error // why the caller has lost access; nil until then
	cut      bool  // a part of the response was withheld
}

// revoke refuses further writes, and interrupts a write that waits for the client.
func (w *revocableWriter) revoke(reason error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.reason = reason
	if w.writing {
		w.cut = true
		_ = http.NewResponseController(w.ResponseWriter).SetWriteDeadline(time.Unix(1, 0)) // fails only in tests
	}
}

// unlessRevoked calls write, or returns why the caller has lost access.
func (w *revocableWriter) unlessRevoked(write func() error) error {
	if err := w.beginWrite(); err != nil {
		return err
	}

	err := write()

	w.mu.Lock()
	defer w.mu.Unlock()
	w.writing = false
	return err
}

func (w *revocableWriter) beginWrite() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.reason != nil {
		w.cut = true
		return w.reason
	}

	if !w.hasBegun {
		w.hasBegun = true
		close(w.begun)
	}
	w.writing = true
	return nil
}

// finish tells the client of a revocation, after the handler and the watcher have returned.
func (w *revocableWriter) finish() {
	if w.reason == nil {
		return
	}

	// Nothing was sent yet, so the refusal takes the place of the response.
	if !w.hasBegun {
		clear(w.Header())
		maps.Copy(w.Header(), w.header)
		Refuse(w.ResponseWriter, w.reason)
		return
	}

	// Abort, or the client would take the response as complete. A stream that was idle just ends.
	if w.cut {
		panic(http.ErrAbortHandler)
	}
}

func (w *revocableWriter) WriteHeader(status int) {
	_ = w.unlessRevoked(func() error { // finish reports a revocation
		w.ResponseWriter.WriteHeader(status)
		return nil
	})
}

func (w *revocableWriter) Write(b []byte) (n int, err error) {
	err = w.unlessRevoked(func() (err error) {
		n, err = w.ResponseWriter.Write(b)
		return err
	})
	return n, err
}

// FlushError implements [http.ResponseController.Flush].
func (w *revocableWriter) FlushError() error {
	return w.unlessRevoked(http.NewResponseController(w.ResponseWriter).Flush)
}

// Unwrap lets an [http.ResponseController] set deadlines.
func (w *revocableWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }
