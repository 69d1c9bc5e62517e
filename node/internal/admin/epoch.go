package admin

import (
	"context"
	"maps"
	"net/http"

	"gatemesh/node/api/rpc"
)

// pinEpoch keeps a request that was authenticated before an eviction from reading what the cluster has written since,
// such as new keys.
func pinEpoch(next http.Handler, pin func(context.Context) (context.Context, func() error)) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		ctx, check := pin(r.Context())
		next.ServeHTTP(&checkedWriter{ResponseWriter: w, check: check, header: w.Header().Clone()}, r.WithContext(ctx))
	})
}

// checkedWriter calls a check before each write. If the check fails, its error replaces a response that has not begun.
// Any other response is cut short.
type checkedWriter struct {
	http.ResponseWriter
	check  func() error
	header http.Header // as it was before the handler ran; nil once the response has begun
	err    error       // of the check
}

func (w *checkedWriter) allowed() bool {
	if w.err == nil {
		w.err = w.check()
	}
	if w.err != nil && w.header != nil {
		clear(w.Header())
		maps.Copy(w.Header(), w.header)
		rpc.Refuse(w.ResponseWriter, w.err)
	}
	w.header = nil
	return w.err == nil
}

func (w *checkedWriter) WriteHeader(status int) {
	if w.allowed() {
		w.ResponseWriter.WriteHeader(status)
	}
}

func (w *checkedWriter) Write(b []byte) (int, error) {
	if !w.allowed() {
		return 0, w.err
	}
	return w.ResponseWriter.Write(b)
}

// FlushError implements [http.ResponseController.Flush], which begins the response.
func (w *checkedWriter) FlushError() error {
	if !w.allowed() {
		return w.err
	}
	return http.NewResponseController(w.ResponseWriter).Flush()
}

// Unwrap lets an [http.ResponseController] set deadlines.
func (w *checkedWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }
