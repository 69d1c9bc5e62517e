package api

import (
	"context"
	"io"
	"net/http"
	"reflect"
	"strings"
	"time"
)

// Roles of people and of API tokens.
const (
	RoleAdmin    = "admin"    // does everything
	RoleOperator = "operator" // manages devices: the help desk
	RoleViewer   = "viewer"   // reads all but secrets and accounts
	RoleUser     = "user"     // manages their own devices
)

// Roles lists all roles. A person in several groups gets the first role that any of the groups has.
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
	In, Out      reflect.Type          // body types; []byte: not JSON; nil: no body, or for Out a redirect
	Paged        bool                  // the response has a TotalHeader
	Stream       bool                  // the response is an endless stream of Out values

	timeout                              time.Duration // client timeout; 0: none
	maxBody                              int64         // bytes
	httpsOnly, beforeStart, forTOTPSetup bool          // see the options of these names
}

// String returns the pattern, such as "GET /v1/devices/{ref}".
func (op *Operation) String() string { return op.Method + " " + op.Path }

// HasRef reports whether the path names an object.
func (op *Operation) HasRef() bool { return strings.Contains(op.Path, "{ref}") }

// Idempotent reports whether an [IdempotencyHeader] has an effect. It has none for logins and files, or if the response contains
// a secret of which only the hash may be stored.
func (op *Operation) Idempotent() bool {
	secret := op.Out != nil && op.Out.Implements(reflect.TypeFor[interface{ shownOnce() }]())
	return op.Method != http.MethodGet && op.Audience != Anybody && op.In != rawBytes && op.Out != rawBytes && !secret
}

// An option changes a default of an operation.
type option func(*Operation)

// timeout replaces answerTimeout as the time that a client waits.
func timeout(d time.Duration) option { return func(op *Operation) { op.timeout = d } }

// untimed lets a client wait without a limit, for work that grows with the cluster.
func untimed(op *Operation) { op.timeout = 0 }

// largeBody allows a request as large as a whole configuration.
func largeBody(op *Operation) { op.maxBody = maxConfig }

// conditional adds the parameter "expect". Serve the operation with [ServeEdit].
func conditional(op *Operation) { op.Query = append(op.Query, queryFields[expectQuery]()...) }

// httpsOnly keeps the operation off the control socket.
func httpsOnly(op *Operation) { op.httpsOnly = true }

// beforeStart allows the operation while the gateway is not in its cluster yet.
func beforeStart(op *Operation) { op.beforeStart = true }

// forTOTPSetup allows the operation to a [Caller] with TOTPMissing.
func forTOTPSetup(op *Operation) { op.forTOTPSetup = true }

// redirects says that the response sends a browser to another page.
func redirects(op *Operation) { op.Out = nil }

// None is the type of an absent input or output. Its value is always nil.
type None *struct{}

// rawBytes is the type of a body that is not JSON.
var rawBytes = reflect.TypeFor[[]byte]()

// Op is an operation with its input and output types. The input of GET and DELETE is the URL's query. Other methods send
// it as JSON, or an [io.Reader] as it is.
type Op[In, Out any] struct {
	*Operation
	page func(Out, Page) (Out, int, error) // selectPage for a list; else nil
}

// op declares an operation and adds it to All. The pattern is that of an [http.ServeMux].
func op[In, Out any](pattern string, who Audience, summary string, options ...option) Op[In, Out] {
	o := &Operation{Summary: summary, Audience: who, Out: reflect.TypeFor[Out](), timeout: answerTimeout, maxBody: maxBody}
	o.Method, o.Path, _ = strings.Cut(pattern, " ")
	switch in := reflect.TypeFor[In](); {
	case in == reflect.TypeFor[None]():
	case in == reflect.TypeFor[io.Reader]():
		o.In = rawBytes
	case o.Method == http.MethodGet || o.Method == http.MethodDelete:
		o.Query = queryFields[In]()
	default:
		o.In = in
	}
	for _, set := range options {
		set(o)
	}
	All = append(All, o)
	return Op[In, Out]{Operation: o}
}

// list declares an operation that returns a list and accepts the parameters of a [Page].
func list[In, T any](pattern string, who Audience, summary string, options ...option) Op[In, []T] {
	o := op[In, []T](pattern, who, summary, options...)
	o.Paged, o.page = true, selectPage[T]
	if _, embedsPage := any(*new(In)).(interface{ Bounds(int) (int, int) }); !embedsPage {
		o.Query = append(o.Query, queryFields[Page]()...)
	}
	return o
}

// Serve registers f as the operation's handler. f gets the path's {ref}, or "" if the path has none.
func (o Op[In, Out]) Serve(mux *Router, f func(ctx context.Context, ref string, in In) (Out, error)) {
	mux.add(o.Operation, func(w http.ResponseWriter, r *http.Request) error {
		in, err := readInput[In](o.Operation, w, r)
		if err != nil {
			return err
		}
		out, err := f(r.Context(), r.PathValue("ref"), in)
		if err != nil || !o.Paged {
			return replyWith(w, out, err)
		}
		p, err := decodeQuery[Page](r.URL.Query())
		if err != nil {
			return err
		}
		out, total, err := o.page(out, p)
		return replyPage(w, out, total, err)
	})
}

// Call sends the request and returns the response. ref is ignored if the path has no {ref}. A refusal is an [*Error].
func (o Op[In, Out]) Call(ctx context.Context, c *Client, ref string, in In) (out Out, err error) {
	ctx, cancel := o.withTimeout(ctx)
	defer cancel()
	resp, err := c.call(ctx, o.Operation, ref, in)
	if err != nil {
		return out, err
	}
	return answer[Out](resp)
}

// Do is Call for a caller that does not need the output.
func (o Op[In, Out]) Do(ctx context.Context, c *Client, ref string, in In) error {
	_, err := o.Call(ctx, c, ref, in)
	return err
}
