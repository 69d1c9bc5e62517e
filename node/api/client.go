package api

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/http"
	"net/url"
	"strings"

	"gatemesh/node/membership/private"
)

// maxAnswer is the maximum size of a response that a client reads, in bytes.
const maxAnswer = 256 << 20

// ErrNotRunning is returned by a [Client] if no gateway listens on its socket.
var ErrNotRunning = errors.New("no gateway is running here")

// ErrNotAllowed is returned by a [Client] whose user may not use the socket.
var ErrNotAllowed = errors.New("the gateway's socket belongs to another user")

// Client is a connection to a gateway over a unix socket or HTTPS. See [Op.Call].
type Client struct {
	where string // the socket's path or the server's URL, for errors
	base  string // URL prefix before /v1/
	token string // API token; "": the gateway is on this machine
	http  http.Client
	// OnStored, if not nil, is called after each change with the number of gateways that have stored it. Set it before the
	// first request.
	OnStored func(Stored)
}

// NewClient returns a client of the gateway that listens on the control socket at
// path. It connects with the first request.
func NewClient(path string) *Client {
	dial := func(ctx context.Context, _, _ string) (net.Conn, error) { return private.Dial(ctx, path) }
	return &Client{where: path, base: "http://gatemesh", http: http.Client{Transport: &http.Transport{DialContext: dial}}}
}

// Close drops idle connections.
func (c *Client) Close() { c.http.CloseIdleConnections() }

// withTimeout limits ctx to the time that a client waits for the operation.
func (op *Operation) withTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	if op.timeout == 0 {
		return ctx, func() {}
	}
	return context.WithTimeoutCause(ctx, op.timeout, fmt.Errorf("gave up after %v", op.timeout))
}

// encode returns the path, with its query, and the JSON body of a request.
func (op *Operation) encode(ref string, in any) (path string, body []byte, err error) {
	path = strings.Replace(op.Path, "{ref}", url.PathEscape(ref), 1)
	if _, none := in.(None); none {
		return path, nil, nil
	}
	if op.In == nil {
		return path + "?" + encodeQuery(in), nil, nil
	}
	if body, err = json.Marshal(in); err != nil {
		return "", nil, fmt.Errorf("encode request: %w", err)
	}
	return path, body, nil
}

// call sends an operation's request and returns the successful response, whose body the caller closes. If the connection breaks,
// call retries once, unless the input is a file.
func (c *Client) call(ctx context.Context, op *Operation, ref string, in any) (*http.Response, error) {
	if file, ok := in.(io.Reader); ok {
		return c.send(ctx, op.Method, op.Path, file)
	}
	path, body, err := op.encode(ref, in)
	if err != nil {
		return nil, err
	}
	key := newIdempotencyKey()
	if len(body) > maxBody { // too large for the response cache; repeating such a request is harmless
		key = ""
	}
	resp, err := c.roundTrip(ctx, op.Method, path, key, bytes.NewReader(body))
	if err != nil && dialing(err) == nil && ctx.Err() == nil {
		if again, err2 := c.roundTrip(ctx, op.Method, path, key, bytes.NewReader(body)); err2 == nil {
			resp, err = again, nil
		}
	}
	if err != nil && ctx.Err() != nil {
		return nil, c.unanswered(ctx, op.Method)
	}
	return c.accept(resp, err)
}

// send sends one request and returns a successful response, whose body the caller closes.
func (c *Client) send(ctx context.Context, method, path string, body io.Reader) (*http.Response, error) {
	resp, err := c.roundTrip(ctx, method, path, "", body)
	return c.accept(resp, err)
}

// roundTrip sends a request, with the idempotency key unless that is "".
func (c *Client) roundTrip(ctx context.Context, method, path, key string, body io.Reader) (*http.Response, error) {
	req, err := http.NewRequestWithContext(ctx, method, c.base+path, body)
	if err != nil {
		return nil, fmt.Errorf("build request: %w", err)
	}
	if key != "" && method != http.MethodGet {
		req.Header.Set(IdempotencyHeader, key)
	}
	if c.token != "" {
		req.Header.Set("Authorization", "Bearer "+c.token)
	}
	setDeadline(req)
	return c.http.Do(req)
}

const olderGateway = "it may run an older version than this program: restart it"

// accept turns a failed or refused request into an error. Otherwise the caller closes the body.
func (c *Client) accept(resp *http.Response, err error) (*http.Response, error) {
	if err != nil {
		return nil, c.explain(err)
	}
	if resp.StatusCode == http.StatusOK {
		if s, ok := parseStored(resp.Header); ok && c.OnStored != nil {
			c.OnStored(s)
		}
		return resp, nil
	}
	defer resp.Body.Close()
	var p Problem
	err = json.NewDecoder(io.LimitReader(resp.Body, maxAnswer)).Decode(&p)
	joinLines(&p)
	e := &Error{Code: p.Code, Message: p.Detail, Hint: p.Hint, Fields: p.Fields}
	if err != nil || e.Message == "" {
		if resp.StatusCode == http.StatusNotFound {
			return nil, Hintf(olderGateway, "the gateway at %s does not know this command", c.where)
		}
		return nil, fmt.Errorf("the gateway at %s answered %s", c.where, resp.Status)
	}
	if e.Hint == "" && strings.Contains(e.Message, "json: unknown field") {
		e.Hint = olderGateway
	}
	return nil, e
}

// answer decodes a JSON response and closes its body.
func answer[Out any](resp *http.Response) (out Out, err error) {
	defer resp.Body.Close()
	if err := json.NewDecoder(io.LimitReader(resp.Body, maxAnswer)).Decode(&out); err != nil {
		return out, fmt.Errorf("answer of the gateway: %w", err)
	}
	joinLines(&out)
	return out, nil
}

// dialing returns the dial error in err, or nil. After a dial error no request was sent.
func dialing(err error) error {
	var op *net.OpError
	if errors.As(err, &op) && op.Op == "dial" {
		return op
	}
	return nil
}

func (c *Client) explain(err error) error {
	if c.token != "" {
		return c.explainRemote(err)
	}
	if errors.Is(err, fs.ErrPermission) {
		return fmt.Errorf("%w: %s", ErrNotAllowed, c.where)
	}
	if op := dialing(err); op != nil {
		return fmt.Errorf("%w: %w", ErrNotRunning, op)
	}
	return fmt.Errorf("request to the gateway at %s: %w", c.where, err)
}
