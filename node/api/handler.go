package api

import (
	"encoding/json"
	"errors"
	"io"
	"log/slog"
	"net/http"
	"strings"
)

// maxBody bounds a request's body, in bytes.
const maxBody = 64 << 10

// Service implements the operations.
type Service interface {
	// Routes registers the handler of each operation, mostly with [Op.Serve].
	Routes(*Router)
}

// Starter is implemented by a [Service] that receives requests before it has finished starting.
type Starter interface {
	// Started returns nil once the Service can handle all operations, and otherwise the error to respond with.
	Started() error
}

// Handler serves s as JSON over HTTP under /v1/, without authorization: it is for the control socket. If s is also an
// [AnswerCache], a repeated change gets the cached response and is not executed again. A change is not started if its caller no
// longer waits.
func Handler(s Service, log *slog.Logger) http.Handler {
	mux := &Router{service: s, log: log}
	s.Routes(mux)
	return &mux.mux
}

// Router registers operations and wraps each in the common middleware.
type Router struct {
	service any
	log     *slog.Logger
	guard   func(*Operation, http.Handler) http.Handler // authorization middleware; nil on the control socket
	mux     http.ServeMux
}

// add registers an operation. serve returns an error only if it has written nothing.
func (m *Router) add(op *Operation, serve func(http.ResponseWriter, *http.Request) error) {
	if op.httpsOnly && m.guard == nil {
		return
	}
	var h http.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var err error
		if s, ok := m.service.(Starter); ok && !op.beforeStart {
			err = s.Started()
		}
		if err == nil {
			err = serve(w, r)
		}
		if err == nil {
			return
		}
		if asError(err).Code == Internal && r.Context().Err() == nil {
			m.log.Error("request", "route", op.String(), "err", HideSecrets(err.Error()))
			if op.Audience == Anybody {
				err = Errorf(Internal, "see the gateway's log", "the gateway could not answer")
			}
		}
		Refuse(w, err)
	})
	if w, ok := m.service.(Writes); ok && op.Out != rawBytes {
		h = withStoredHeader(w, h)
	}
	if cache, ok := m.service.(AnswerCache); ok && op.Idempotent() {
		h = idempotent(h, cache, m.log)
	}
	dropped := m.log
	if op.Audience == Anybody { // anybody could flood the log by disconnecting
		dropped = slog.New(slog.DiscardHandler)
	}
	if h = dropAbandoned(h, dropped); m.guard != nil {
		h = m.guard(op, h)
	}
	m.mux.Handle(op.String(), h)
}

// readInput returns the input of a request: see [Op].
func readInput[In any](op *Operation, w http.ResponseWriter, r *http.Request) (in In, err error) {
	if file, ok := any(&in).(*io.Reader); ok {
		*file = r.Body
		return in, nil
	}
	if _, none := any(in).(None); none || op.In != nil {
		return readBody[In](w, r, op.maxBody)
	}
	if in, err = decodeQuery[In](r.URL.Query()); err == nil {
		_, err = readBody[None](w, r, maxBody)
	}
	return in, err
}

// readBody decodes a body of at most limit bytes. Its errors quote no value, since any may be a secret.
func readBody[In any](w http.ResponseWriter, r *http.Request, limit int64) (in In, err error) {
	body := http.MaxBytesReader(w, r.Body, limit)
	if _, none := any(in).(None); !none {
		err = decode(body, &in)
	} else if r.ContentLength != 0 { // HTTP/2 resets a stream whose body is unread, and curl then drops the response
		_, err = io.Copy(io.Discard, body)
	}
	var refusal *Error
	var large *http.MaxBytesError
	var syntax *json.SyntaxError
	var mismatch *json.UnmarshalTypeError
	switch {
	case err == nil:
		return in, nil
	case errors.As(err, &refusal): // from a recheckedBody
		return in, refusal
	case errors.As(err, &large):
		return in, Errorf(Invalid, "", "request: it is longer than %d bytes", large.Limit)
	case errors.As(err, &syntax):
		return in, Errorf(Invalid, "", "request: it is not JSON, from byte %d", syntax.Offset)
	case errors.As(err, &mismatch):
		return in, Errorf(Invalid, "", "request: the value of %q has the wrong type", mismatch.Field)
	case errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF):
		return in, Errorf(Invalid, "", "request: its JSON is missing or incomplete")
	case errors.Is(err, errSecondValue) || strings.HasPrefix(err.Error(), "json: unknown field"):
		return in, Errorf(Invalid, "", "request: %.100s", err)
	}
	return in, Errorf(Invalid, "", "request: an address, a prefix, a time or base64 in it is malformed")
}

var errSecondValue = errors.New("more than one JSON value")

// decode reads exactly one JSON value and refuses fields that it does not know.
func decode(r io.Reader, v any) error {
	d := json.NewDecoder(r)
	d.DisallowUnknownFields()
	if err := d.Decode(v); err != nil {
		return err
	}
	_, err := d.Token()
	if refusal, ok := errors.AsType[*Error](err); ok {
		return refusal
	} else if !errors.Is(err, io.EOF) {
		return errSecondValue
	}
	return nil
}

// replyWith sends v as JSON if err is nil, and otherwise returns err.
func replyWith(w http.ResponseWriter, v any, err error) error {
	if err != nil {
		return err
	}
	if _, none := v.(None); none {
		v = struct{}{}
	}
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(http.StatusOK)
	_ = json.NewEncoder(w).Encode(v) // fails only if the client has disconnected
	return nil
}
