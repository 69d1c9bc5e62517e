package stall

import (
	"net/http"
	"slices"
	"time"
)

// Streams resets an HTTP/2 stream of next whose client has taken no data for [Timeout]. A [Conn] cannot notice that,
// because flow control stops one stream while the connection keeps working.
func Streams(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.ProtoMajor < 2 {
			next.ServeHTTP(w, r)
			return
		}

		stream := &streamWriter{ResponseWriter: w, control: http.NewResponseController(w)}
		next.ServeHTTP(stream, r)

		// The server writes the buffered rest of the response after the handler has returned.
		_ = stream.control.SetWriteDeadline(time.Now().Add(Timeout)) // HTTP/2 supports it
	})
}

// streamWriter gives each chunk of a response its own time limit. Between writes there is none.
type streamWriter struct {
	http.ResponseWriter
	control *http.ResponseController // of the ResponseWriter
}

func (w *streamWriter) Write(b []byte) (written int, err error) {
	for chunk := range slices.Chunk(b, maxChunk) {
		end := w.limit()
		n, err := w.ResponseWriter.Write(chunk)
		end()

		written += n
		if err != nil {
			return written, err
		}
	}
	return written, nil
}

// FlushError implements [http.ResponseController.Flush].
func (w *streamWriter) FlushError() error {
	end := w.limit()
	defer end()
	return w.control.Flush()
}

// limit resets the stream unless end is called within Timeout. It uses a timer, because each change of a stream's
// deadline is a message to the connection's goroutine, and most writes do not block.
func (w *streamWriter) limit() (end func()) {
	done := make(chan struct{})
	timer := time.AfterFunc(Timeout, func() {
		defer close(done)
		_ = w.control.SetWriteDeadline(time.Unix(1, 0)) // HTTP/2 supports it
	})
	return func() {
		if !timer.Stop() {
			<-done // the ResponseWriter must not be used after the handler has returned
		}
	}
}

// Unwrap lets an [http.ResponseController] set deadlines.
func (w *streamWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }
