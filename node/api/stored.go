package api

import (
	"context"
	"fmt"
	"net/http"
)

// Stored counts the members that have stored a change (On), and all members (Of).
type Stored struct{ On, Of int }

// Writes is implemented by a [Service] that knows how many gateways have stored its changes. Responses to changes then have a
// header such as "Gatemesh-Stored: 2/3".
type Writes interface {
	// Position returns a comparable value that differs after every change.
	Position() any
	// Stored waits up to 300 ms for one other gateway to store the changes made since position before. It returns false if there
	// are none.
	Stored(ctx context.Context, before any) (Stored, bool)
}

const storedHeader = "Gatemesh-Stored"

// withStoredHeader adds storedHeader to the responses of next.
func withStoredHeader(w Writes, next http.Handler) http.Handler {
	return http.HandlerFunc(func(out http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodGet {
			out = &storedWriter{ResponseWriter: out, ctx: r.Context(), writes: w, before: w.Position()}
		}
		next.ServeHTTP(out, r)
	})
}

// storedWriter adds storedHeader just before the response's headers are written.
type storedWriter struct {
	http.ResponseWriter
	ctx    context.Context
	writes Writes
	before any
}

func (w *storedWriter) WriteHeader(status int) {
	if status == http.StatusOK {
		if s, ok := w.writes.Stored(w.ctx, w.before); ok {
			w.Header().Set(storedHeader, fmt.Sprintf("%d/%d", s.On, s.Of))
		}
	}
	w.ResponseWriter.WriteHeader(status)
}

// parseStored reads the header; ok is false without one.
func parseStored(h http.Header) (s Stored, ok bool) {
	n, err := fmt.Sscanf(h.Get(storedHeader), "%d/%d", &s.On, &s.Of)
	return s, err == nil && n == 2
}
