package api

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"log/slog"
	"net/http"
	"reflect"
	"strings"
)

// maxBody bounds a request's body, in bytes.
const maxBody = 64 << 10

// Handler serves s as JSON over HTTP under /v1/, to a caller who may do everything: it is for the control socket. If s is
// also an [AnswerCache], a repeated request that changes something gets the first answer and is not carried out again. A
// change whose caller no longer waits is not begun.
func Handler(s Service, log *slog.Logger) http.Handler {
	mux := &router{service: s, log: log, guard: func(_ Operation, h http.Handler) http.Handler { return h }}
	serviceRoutes(mux, s)
	return &mux.mux
}

func serviceRoutes(mux *router, s Service) {
	routeGet(mux, "GET /v1/status", s.Status)
	routeGet(mux, "GET /v1/dns", s.DNS)
	routeGet(mux, "GET /v1/key", s.ClusterKey)
	routeGet(mux, "GET /v1/sync", s.SyncStatus)
	route(mux, "POST /v1/sync/{ref}", func(ctx context.Context, ref string, _ none) (Resynced, error) { return s.Resync(ctx, ref) })
	routeStream(mux, "GET /v1/events", s.Monitor)
	deviceRoutes(mux, s)
	conflictRoutes(mux, s)
	gatewayRoutes(mux, s)
	networkRoutes(mux, s)
	alertRoutes(mux, s)
	policyRoutes(mux, s)
	doctorRoutes(mux, s)
	metricsRoutes(mux, s)
	routeQuery(mux, "GET /v1/diagnostics", s.Diagnostics)
	backupRoutes(mux, s)
	batchRoutes(mux, s)
	ruleRoutes(mux, s)
	importRoutes(mux, s)
	configRoutes(mux, s)
	auditRoutes(mux, s)
	keyRoutes(mux, s)
	evictionRoutes(mux, s)
	tokenRoutes(mux, s)
	settingRoutes(mux, s)
	resetRoutes(mux, s)
	userRoutes(mux, s)
	adoptionRoutes(mux, s)
	accountRoutes(mux, s)
	apiTokenRoutes(mux, s)
	directoryRoutes(mux, s)
	invitationRoutes(mux, s)
	enrolKeyRoutes(mux, s)
	setupRoutes(mux, s)
	overviewRoutes(mux, s)
	routeQuery(mux, "GET /v1/history", s.History)
	routeGet(mux, "GET /v1/authority", s.Authority)
}

func deviceRoutes(mux *router, s Devices) {
	routePage(mux, "GET /v1/devices", func(ctx context.Context, q DeviceQuery) ([]Device, int, error) {
		if q != (DeviceQuery{}) {
			return s.SearchDevices(ctx, q)
		}
		all, err := s.ListDevices(ctx)
		return all, len(all), err
	})
	route(mux, "POST /v1/devices", func(ctx context.Context, _ string, d NewDevice) (Enrolment, error) { return s.AddDevice(ctx, d) })
	route(mux, "GET /v1/devices/{ref}", func(ctx context.Context, ref string, _ none) (Device, error) { return s.ShowDevice(ctx, ref) })
	routeEdit(mux, "PATCH /v1/devices/{ref}", s.ChangeDevice, s.ShowDevice)
	routeDo(mux, "DELETE /v1/devices/{ref}", s.RemoveDevice)
	route(mux, "POST /v1/devices/{ref}/restore", func(ctx context.Context, ref string, _ none) (Device, error) {
		return s.RestoreDevice(ctx, ref)
	})
	route(mux, "POST /v1/devices/{ref}/rekey", s.RekeyDevice)
	route(mux, "POST /v1/devices/{ref}/file", s.RenewDeviceFile)
}

// router collects operations, and gives each of them what all have in common.
type router struct {
	service    any
	log        *slog.Logger
	guard      func(Operation, http.Handler) http.Handler // lets those through who may call it
	mux        http.ServeMux
	operations []Operation
}

// add registers an operation, of which op gives the types. serve returns an error only if it has written nothing.
func (m *router) add(pattern string, op Operation, serve func(http.ResponseWriter, *http.Request) error) {
	rule, ok := rules[pattern]
	if !ok {
		panic("api: no rule says who may call " + pattern)
	}
	op.Method, op.Path, _ = strings.Cut(pattern, " ")
	op.Audience, op.Summary = rule.audience, rule.summary
	var h http.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		err := serve(w, r)
		if err == nil {
			return
		}
		if asError(err).Code == Internal && r.Context().Err() == nil {
			m.log.Error("request", "route", pattern, "err", HideSecrets(err.Error()))
			if op.Audience == Anybody {
				err = Errorf(Internal, "its log says why", "the gateway could not answer")
			}
		}
		Refuse(w, err)
	})
	if w, ok := m.service.(Writes); ok && op.Out != rawBytes {
		h = tellStored(w, h)
	}
	if cache, ok := m.service.(AnswerCache); ok && op.Idempotent() {
		h = idempotent(h, cache, m.log)
	}
	dropped := m.log
	if op.Audience == Anybody { // who could fill the log by hanging up
		dropped = slog.New(slog.DiscardHandler)
	}
	m.mux.Handle(pattern, m.guard(op, dropAbandoned(h, dropped)))
	m.operations = append(m.operations, op)
}

// none is an empty body.
type none struct{}

// rawBytes is the type of a body that is not JSON.
var rawBytes = reflect.TypeFor[[]byte]()

// typeOf returns T, or nil for none.
func typeOf[T any]() reflect.Type {
	if t := reflect.TypeFor[T](); t != reflect.TypeFor[none]() {
		return t
	}
	return nil
}

// route registers a function that gets the pattern's {ref} and the decoded body.
func route[In, Out any](mux *router, pattern string, f func(context.Context, string, In) (Out, error)) {
	routeUpTo(maxBody, mux, pattern, f)
}

// routeUpTo is route for a body of at most limit bytes.
func routeUpTo[In, Out any](limit int64, mux *router, pattern string, f func(context.Context, string, In) (Out, error)) {
	mux.add(pattern, Operation{In: typeOf[In](), Out: reflect.TypeFor[Out]()}, func(w http.ResponseWriter, r *http.Request) error {
		in, err := readBody[In](w, r, limit)
		if err != nil {
			return err
		}
		out, err := f(r.Context(), r.PathValue("ref"), in)
		return replyWith(w, out, err)
	})
}

// routeGet is route for a function without input.
func routeGet[Out any](mux *router, pattern string, f func(context.Context) (Out, error)) {
	route(mux, pattern, func(ctx context.Context, _ string, _ none) (Out, error) { return f(ctx) })
}

// routeBody is route for a function that gets only the body.
func routeBody[In, Out any](mux *router, pattern string, f func(context.Context, In) (Out, error)) {
	route(mux, pattern, func(ctx context.Context, _ string, in In) (Out, error) { return f(ctx, in) })
}

// routeDo is route for a function that gets only the {ref} and returns nothing.
func routeDo(mux *router, pattern string, f func(context.Context, string) error) {
	route(mux, pattern, func(ctx context.Context, ref string, _ none) (none, error) { return none{}, f(ctx, ref) })
}

// readBody decodes a body of at most limit bytes. Its errors quote no value, since any may be a secret.
func readBody[In any](w http.ResponseWriter, r *http.Request, limit int64) (in In, err error) {
	if body := http.MaxBytesReader(w, r.Body, limit); typeOf[In]() != nil {
		err = decode(body, &in)
	} else if r.ContentLength != 0 { // HTTP/2 resets a stream whose body is unread, and curl then drops the answer
		_, err = io.Copy(io.Discard, body)
	}
	var refusal *Error
	var large *http.MaxBytesError
	var syntax *json.SyntaxError
	var mismatch *json.UnmarshalTypeError
	switch {
	case err == nil:
		return in, nil
	case errors.As(err, &refusal): // of a recheckedBody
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

// replyWith sends v, unless there is an error.
func replyWith(w http.ResponseWriter, v any, err error) error {
	if err == nil {
		reply(w, http.StatusOK, v)
	}
	return err
}

func reply(w http.ResponseWriter, status int, v any) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_ = WriteJSON(w, v) // the client went away
}
