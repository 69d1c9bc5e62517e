// Package api declares the operations that an administrator can call on a running gateway, and carries them as JSON over HTTP.
//
// Each operation is one variable next to its input and output types, such as [ChangeNetwork]. Its route, its roles, the client's
// call, the OpenAPI description and the web page's types are derived from that declaration. [Handler] serves the operations on
// the control socket, and [RemoteHandler] over HTTPS.
//
// To add an operation, declare it here, write its method in node/internal/service, and connect the two in node/internal/service/routes.go.
package api

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"reflect"
	"regexp"
	"strings"
	"time"

	"github.com/xrash/smetrics"
)

// Roles of people and of API tokens.
const (
	RoleAdmin    = "admin"    // does everything
	RoleOperator = "operator" // manages devices: the help desk
	RoleViewer   = "viewer"   // reads all but secrets and accounts
	RoleUser     = "user"     // manages their own devices
)

// Roles lists all roles. A person in several groups gets whichever of the groups' roles comes first in this list.
var Roles = []string{RoleAdmin, RoleOperator, RoleViewer, RoleUser}

// Audience is the set of roles that may call an operation over HTTPS. It is not checked on the control socket.
type Audience uint8

// An Audience has one bit for each of Roles, in order, and then one for callers without a login.
const (
	socketOnly Audience = 0
	admins     Audience = 1
	operators           = admins | 2
	viewers             = admins | 4
	staff               = operators | viewers
	people              = staff | 8
	Anybody             = people | 16
)

// Has reports whether a includes role; "" is a caller without a login.
func (a Audience) Has(role string) bool {
	for i, r := range Roles {
		if r == role {
			return a&(1<<i) != 0
		}
	}
	return a == Anybody
}

// All lists every operation. Callers must not change it.
var All []*Operation

// Operation describes a request.
type Operation struct {
	Method, Path string // the path begins with /v1/ and may have a {ref}
	Summary      string
	Audience     Audience
	Query        []reflect.StructField // the URL's parameters, named by the tag "query"
	In, Out      reflect.Type          // body types; []byte: not JSON; nil: no body (for Out: a redirect)
	HasRef       bool                  // the path names an object
	Idempotent   bool                  // the operation honours an IdempotencyHeader
	Paged        bool                  // the response has a TotalHeader
	Stream       bool                  // the response is an endless stream of Out values

	input                                reflect.Type  // the type parameter In of the Op
	timeout                              time.Duration // client timeout; 0: none
	maxBody                              int64         // maximum size of the request body, in bytes
	httpsOnly, beforeStart, forTOTPSetup bool          // see the options of these names
	readOnly                             bool          // see the option of this name
}

// String returns the pattern, such as "GET /v1/devices/{ref}".
func (op *Operation) String() string { return op.Method + " " + op.Path }

// isIdempotent reports whether op honours an [IdempotencyHeader]. All changes do, except for logins, file transfers, and operations
// whose response contains a secret that may be stored only as a hash.
func isIdempotent(op *Operation) bool {
	secret := op.Out != nil && op.Out.Implements(reflect.TypeFor[interface{ shownOnce() }]())
	return op.Method != http.MethodGet && !op.readOnly && op.Audience != Anybody && op.In != rawBytes && op.Out != rawBytes && !secret
}

// An option changes a default of an operation.
type option func(*Operation)

// timeout replaces answerTimeout as the time that a client waits.
func timeout(d time.Duration) option { return func(op *Operation) { op.timeout = d } }

// untimed lets a client wait without a limit, for work that grows with the cluster.
func untimed(op *Operation) { op.timeout = 0 }

// largeBody allows a request as large as a whole configuration.
func largeBody(op *Operation) { op.maxBody = maxConfig }

// readOnly marks a POST that changes nothing, so that its response is not cached.
func readOnly(op *Operation) { op.readOnly = true }

// conditional adds the parameter "expect". Serve the operation with [ServeEdit].
func conditional(op *Operation) {
	op.Query = append(op.Query, queryFields(reflect.TypeFor[expectQuery]())...)
}

// paged adds the parameters of a [Page], unless the input embeds a Page.
func paged(op *Operation) {
	op.Paged = true
	if !op.input.Implements(reflect.TypeFor[interface{ Bounds(int) (int, int) }]()) {
		op.Query = append(op.Query, queryFields(reflect.TypeFor[Page]())...)
	}
}

// httpsOnly keeps the operation off the control socket.
func httpsOnly(op *Operation) { op.httpsOnly = true }

// beforeStart allows the operation while the gateway is not in its cluster yet.
func beforeStart(op *Operation) { op.beforeStart = true }

// forTOTPSetup allows the operation even if [Caller.TOTPMissing] is set.
func forTOTPSetup(op *Operation) { op.forTOTPSetup = true }

// redirects says that the response sends a browser to another page.
func redirects(op *Operation) { op.Out = nil }

// None is the type of an absent input or output. Its value is always nil.
type None *struct{}

// rawBytes is the type of a body that is not JSON.
var rawBytes = reflect.TypeFor[[]byte]()

// Op is an operation with its input and output types. GET and DELETE send the input in the URL's query. Other methods send the
// input as a JSON body, except that an [io.Reader] is sent unchanged.
//
// Generic code is compiled again for each operation, in each package that uses the operation. So the generic functions of this package
// only convert types, and call a function that is not generic. Methods are compiled even if
// they are never called, so Op and Operation have few of them.
type Op[In, Out any] struct{ *Operation }

// op declares an operation and adds it to All. The pattern is that of an [http.ServeMux].
func op[In, Out any](pattern string, who Audience, summary string, options ...option) Op[In, Out] {
	return Op[In, Out]{declare(pattern, who, summary, reflect.TypeFor[In](), reflect.TypeFor[Out](), options)}
}

// list declares an operation that returns a list and accepts the parameters of a [Page].
func list[In, T any](pattern string, who Audience, summary string, options ...option) Op[In, []T] {
	return op[In, []T](pattern, who, summary, append(options, paged)...)
}

func declare(pattern string, who Audience, summary string, in, out reflect.Type, options []option) *Operation {
	o := &Operation{Summary: summary, Audience: who, Out: out, input: in, timeout: answerTimeout, maxBody: maxBody}
	o.Method, o.Path, _ = strings.Cut(pattern, " ")
	switch {
	case in == reflect.TypeFor[None]():
	case in == reflect.TypeFor[io.Reader]():
		o.In = rawBytes
	case o.Method == http.MethodGet || o.Method == http.MethodDelete:
		o.Query = queryFields(in)
	default:
		o.In = in
	}
	for _, set := range options {
		set(o)
	}
	o.HasRef, o.Idempotent = strings.Contains(o.Path, "{ref}"), isIdempotent(o)
	All = append(All, o)
	return o
}

// Serve registers f as the handler of an operation. f gets the path's {ref}, or "" if the path has none.
func Serve[In, Out any](mux *Router, o Op[In, Out], f func(ctx context.Context, ref string, in In) (Out, error)) {
	mux.serve(o.Operation, func(ctx context.Context, ref string, in any) (any, error) { return f(ctx, ref, *in.(*In)) })
}

// untypedHandler implements an operation. The parameter in points to the input.
type untypedHandler func(ctx context.Context, ref string, in any) (out any, err error)

// serve is the body of [Serve].
func (m *Router) serve(op *Operation, f untypedHandler) {
	m.add(op, func(w http.ResponseWriter, r *http.Request) error {
		in, err := readInput(op, w, r)
		if err != nil {
			return err
		}
		out, err := f(r.Context(), r.PathValue("ref"), in)
		if err != nil || !op.Paged {
			return replyWith(w, out, err)
		}
		var p Page
		if err := decodeQuery(r.URL.Query(), &p); err != nil {
			return err
		}
		page, total, err := selectPage(out, p)
		return replyPage(w, page, total, err)
	})
}

// Call sends the request and returns the response. ref is ignored if the path has no {ref}. A refusal is an [*Error].
func (o Op[In, Out]) Call(ctx context.Context, c *Client, ref string, in In) (out Out, err error) {
	err = c.Exchange(ctx, o.Operation, ref, in, &out)
	return out, err
}

// Do is Call for a caller that does not need the output.
func (o Op[In, Out]) Do(ctx context.Context, c *Client, ref string, in In) error {
	return c.Exchange(ctx, o.Operation, ref, in, new(Out))
}

// Code is the kind of an [Error].
type Code string

// Codes of an [Error].
const (
	Invalid         Code = "invalid"         // the request is invalid
	NotFound        Code = "not_found"       // no object has that name
	Ambiguous       Code = "ambiguous"       // several objects match
	Exists          Code = "exists"          // the name or key is taken
	Stale           Code = "stale"           // changed concurrently; see Error.Fields
	Unauthenticated Code = "unauthenticated" // no valid login or token, or a wrong password
	NeedsCode       Code = "needs_code"      // the password is right; the one-time code is missing or wrong
	Forbidden       Code = "forbidden"       // the role is too low
	TooMany         Code = "too_many"        // locked or busy; try later
	Unavailable     Code = "unavailable"     // not possible now
	Internal        Code = "internal"        // a fault of the gateway
)

// Error is an API error: a one-line message and an optional one-line hint.
type Error struct {
	Code    Code         `json:"code"` // "": not known, sent as Internal
	Message string       `json:"message"`
	Hint    string       `json:"hint,omitempty"`   // one line, no period
	Fields  []StaleField `json:"fields,omitempty"` // only with code Stale

	cause error // what Unwrap returns; nil: none
}

func (e *Error) Error() string { return e.Message }
func (e *Error) Unwrap() error { return e.cause }

// Errorf builds an Error; hint may be empty.
func Errorf(code Code, hint, format string, args ...any) *Error {
	return &Error{Code: code, Message: fmt.Sprintf(format, args...), Hint: hint}
}

// Hintf is like fmt.Errorf, but returns an Error with a hint and no Code.
func Hintf(hint, format string, args ...any) *Error {
	err := fmt.Errorf(format, args...)
	return &Error{Message: err.Error(), Hint: hint, cause: err}
}

// About returns err with "subject: " before its message. It keeps the code and the hint of an Error, and returns nil for nil.
func About(subject string, err error) error {
	if e, ok := errors.AsType[*Error](err); ok {
		return &Error{Code: e.Code, Message: subject + ": " + e.Message, Hint: e.Hint, cause: err}
	} else if err != nil {
		return fmt.Errorf("%s: %w", subject, err)
	}
	return nil
}

var statusOf = map[Code]int{
	Invalid:         http.StatusBadRequest,
	NotFound:        http.StatusNotFound,
	Ambiguous:       http.StatusConflict,
	Exists:          http.StatusConflict,
	Stale:           http.StatusConflict,
	Unauthenticated: http.StatusUnauthorized,
	NeedsCode:       http.StatusUnauthorized,
	Forbidden:       http.StatusForbidden,
	TooMany:         http.StatusTooManyRequests,
	Unavailable:     http.StatusServiceUnavailable,
	Internal:        http.StatusInternalServerError,
}

// Problem is the wire format of an [Error]: RFC 9457, with code, hint and fields as extensions.
type Problem struct {
	Title  string       `json:"title"`
	Status int          `json:"status"`
	Detail string       `json:"detail"`
	Code   Code         `json:"code"`
	Hint   string       `json:"hint,omitempty"`
	Fields []StaleField `json:"fields,omitempty"`
}

// secretInText matches the secrets that gatemesh generates: cluster keys, and join, API, login and other tokens.
var secretInText = regexp.MustCompile(`(gm[a-z]1-)[\w-]+`)

// quotedKey matches a quoted WireGuard key, even a mistyped one. Private and public keys are indistinguishable.
var quotedKey = regexp.MustCompile(`"[^"]?[A-Za-z0-9+/][^"\s]{38,46}=[^"]{0,2}"`)

// HideSecrets redacts tokens and keys in an error message. Errors quote input, which may be a misplaced secret.
func HideSecrets(text string) string {
	return quotedKey.ReplaceAllString(secretInText.ReplaceAllString(text, "$1…"), `"…="`)
}

// Refuse sends an error as a [Problem].
func Refuse(w http.ResponseWriter, err error) {
	e := *asError(err)
	e.Message = HideSecrets(e.Message)
	status := statusOf[e.Code]
	if status == http.StatusUnauthorized {
		w.Header().Set("WWW-Authenticate", "Bearer")
	}
	w.Header().Set("Content-Type", "application/problem+json")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(Problem{http.StatusText(status), status, e.Message, e.Code, e.Hint, e.Fields}) // fails only if the client has disconnected
}

// asError converts err to an Error with a Code. An error with a Hint method is temporary, and becomes Unavailable.
func asError(err error) *Error {
	var e *Error
	if errors.As(err, &e) && e.Code != "" {
		return e
	}
	var passing interface {
		error
		Hint() string
	}
	if errors.As(err, &passing) {
		return Errorf(Unavailable, passing.Hint(), "%v", err)
	}
	out := &Error{Code: Internal, Message: err.Error()}
	if e != nil {
		out.Hint = e.Hint
	}
	return out
}

// Nearest returns the candidate that is closest to a mistyped word, or "" if none is close.
func Nearest(word string, all []string) string {
	best, found := min(max(2, len(word)/3), len(word)/2)+1, ""
	for _, w := range all {
		if d := smetrics.WagnerFischer(word, w, 1, 1, 1); d < best {
			best, found = d, w
		}
	}
	return found
}

// DidYouMean returns a hint that suggests the Nearest word, or hint if there is none.
func DidYouMean(word string, all []string, hint string) string {
	const maxWord = 128 // the search time grows with the length
	if len(word) > maxWord {
		return hint
	}
	if near := Nearest(word, all); near != "" {
		return fmt.Sprintf("did you mean %q?", near)
	}
	return hint
}
