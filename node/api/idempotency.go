package api

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"regexp"
)

// IdempotencyHeader carries a client-chosen key for a change. A client that gets no response retries with the same key: the
// request is executed once, and the retry gets the first response. Different requests with the same key are independent.
const IdempotencyHeader = "Idempotency-Key"

// maxIdempotencyKey bounds the key, in bytes.
const maxIdempotencyKey = 64

// presharedKey matches responses that must not be cached, because the secret would stay on disk after its device is removed. For
// a retry, the service rebuilds such a response without repeating the write.
var presharedKey = regexp.MustCompile(`"preshared_key":\s*"[^"]`)

// Request is a hash of a request and its key.
type Request [16]byte

// AnswerCache caches responses for a day.
type AnswerCache interface {
	// Recall returns the cached response to a request, or nil.
	Recall(ctx context.Context, r Request) (answer []byte, err error)
	// Remember caches the response to a request.
	Remember(ctx context.Context, r Request, answer []byte) error
}

type requestKey struct{}

// RequestOf returns the request that ctx belongs to, if it has a key.
func RequestOf(ctx context.Context) (Request, bool) {
	r, ok := ctx.Value(requestKey{}).(Request)
	return r, ok
}

// idempotent serves a repeated request from the cache m.
func idempotent(next http.Handler, m AnswerCache, log *slog.Logger) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		key := r.Header.Get(IdempotencyHeader)
		if key == "" || r.Method == http.MethodGet {
			next.ServeHTTP(w, r)
			return
		}
		if len(key) > maxIdempotencyKey {
			Refuse(w, Errorf(Invalid, "", "%s of %d bytes: it may have %d", IdempotencyHeader, len(key), maxIdempotencyKey))
			return
		}
		body, err := io.ReadAll(http.MaxBytesReader(w, r.Body, maxBody))
		if refusal, ok := errors.AsType[*Error](err); ok { // from a recheckedBody
			Refuse(w, refusal)
			return
		} else if err != nil {
			Refuse(w, Errorf(Invalid, "", "request: %v", err))
			return
		}
		id := requestID(CallerOf(r.Context()).ID+" "+key, r.Method, r.URL.Path, body)
		if answer, err := m.Recall(r.Context(), id); err != nil {
			log.Error("cannot read the cached response to a request", "err", err)
		} else if answer != nil {
			w.Header().Set("Content-Type", "application/json")
			_, _ = w.Write(answer) // fails only if the client has disconnected
			return
		}
		r.Body = io.NopCloser(bytes.NewReader(body))
		kept := &answerRecorder{ResponseWriter: w}
		next.ServeHTTP(kept, r.WithContext(context.WithValue(r.Context(), requestKey{}, id)))
		if !kept.refused && !presharedKey.Match(kept.answer.Bytes()) {
			// Cache the response even if the client has disconnected: it will retry.
			if err := m.Remember(context.WithoutCancel(r.Context()), id, kept.answer.Bytes()); err != nil {
				log.Warn("cannot cache the response to a request", "err", err)
			}
		}
		kept.send()
	})
}

// answerRecorder buffers a response until it has been cached.
type answerRecorder struct {
	http.ResponseWriter
	answer  bytes.Buffer
	status  int
	refused bool
}

func (k *answerRecorder) WriteHeader(status int) {
	k.status, k.refused = status, status != http.StatusOK
}

func (k *answerRecorder) Write(b []byte) (int, error) { return k.answer.Write(b) }

func (k *answerRecorder) send() {
	if k.status != 0 {
		k.ResponseWriter.WriteHeader(k.status)
	}
	_, _ = k.ResponseWriter.Write(k.answer.Bytes()) // fails only if the client has disconnected
}

// requestID hashes a request. Length prefixes keep the parts unambiguous.
func requestID(key, method, path string, body []byte) Request {
	h := sha256.New()
	fmt.Fprintf(h, "%d %s %s %d %s ", len(key), key, method, len(path), path)
	h.Write(body)
	return Request(h.Sum(nil)[:16])
}

// newIdempotencyKey returns a random key.
func newIdempotencyKey() string { return rand.Text() }
