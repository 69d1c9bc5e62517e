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

// maxAnswer bounds what a client reads of an answer, in bytes.
const maxAnswer = 256 << 20

// ErrNotRunning is returned by a [Client] if no gateway listens on its socket.
var ErrNotRunning = errors.New("no gateway is running here")

// ErrNotAllowed is returned by a [Client] whose user may not use the socket.
var ErrNotAllowed = errors.New("the gateway's socket belongs to another user")

// Client is a [Service] at the other end of a unix socket, or of HTTPS.
type Client struct {
	where string // the socket's path or the server's URL, for errors
	base  string // stands before /v1/ in URLs
	token string // API token; "": the gateway is on this machine
	http  http.Client
	// OnStored, if not nil, is called after each change with the number of gateways that have stored it. Set it before the
	// first request.
	OnStored func(Stored)
}

var _ Service = (*Client)(nil)

// NewClient returns a client of the gateway that listens on the control socket at
// path. It connects with the first request.
func NewClient(path string) *Client {
	dial := func(ctx context.Context, _, _ string) (net.Conn, error) { return private.Dial(ctx, path) }
	return &Client{where: path, base: "http://gatemesh", http: http.Client{Transport: &http.Transport{DialContext: dial}}}
}

// Close drops idle connections.
func (c *Client) Close() { c.http.CloseIdleConnections() }

// Status implements [Clusters].
func (c *Client) Status(ctx context.Context) (Status, error) {
	return call[Status](ctx, c, http.MethodGet, "/v1/status", nil)
}

// ClusterKey implements [Clusters].
func (c *Client) ClusterKey(ctx context.Context) (ClusterKey, error) {
	return call[ClusterKey](ctx, c, http.MethodGet, "/v1/key", nil)
}

// ListGateways implements [Gateways].
func (c *Client) ListGateways(ctx context.Context) ([]Gateway, error) {
	return call[[]Gateway](ctx, c, http.MethodGet, "/v1/gateways", nil)
}

// Drain implements [Gateways].
func (c *Client) Drain(ctx context.Context, d Drain) (Drained, error) {
	return callUntimed[Drained](ctx, c, http.MethodPost, "/v1/drain", d)
}

// ListDevices implements [Devices].
func (c *Client) ListDevices(ctx context.Context) ([]Device, error) {
	return call[[]Device](ctx, c, http.MethodGet, "/v1/devices", nil)
}

// SearchDevices implements [Devices].
func (c *Client) SearchDevices(ctx context.Context, q DeviceQuery) ([]Device, int, error) {
	resp, err := c.send(ctx, http.MethodGet, "/v1/devices?"+encodeQuery(q), nil)
	if err != nil {
		return nil, 0, err
	}
	return readDevices(resp)
}

// RestoreDevice implements [Devices].
func (c *Client) RestoreDevice(ctx context.Context, ref string) (Device, error) {
	return call[Device](ctx, c, http.MethodPost, device(ref)+"/restore", nil)
}

// ShowDevice implements [Devices].
func (c *Client) ShowDevice(ctx context.Context, ref string) (Device, error) {
	return call[Device](ctx, c, http.MethodGet, device(ref), nil)
}

// AddDevice implements [Devices].
func (c *Client) AddDevice(ctx context.Context, d NewDevice) (Enrolment, error) {
	return call[Enrolment](ctx, c, http.MethodPost, "/v1/devices", d)
}

// ChangeDevice implements [Devices].
func (c *Client) ChangeDevice(ctx context.Context, ref string, ch DeviceChange) (Device, error) {
	return call[Device](ctx, c, http.MethodPatch, device(ref), ch)
}

// RekeyDevice implements [Devices].
func (c *Client) RekeyDevice(ctx context.Context, ref string, k NewKey) (Enrolment, error) {
	return call[Enrolment](ctx, c, http.MethodPost, device(ref)+"/rekey", k)
}

// RenewDeviceFile implements [Devices].
func (c *Client) RenewDeviceFile(ctx context.Context, ref string, o FileOptions) (Enrolment, error) {
	return call[Enrolment](ctx, c, http.MethodPost, device(ref)+"/file", o)
}

// RemoveDevice implements [Devices].
func (c *Client) RemoveDevice(ctx context.Context, ref string) error {
	_, err := call[none](ctx, c, http.MethodDelete, device(ref), nil)
	return err
}

func device(ref string) string { return "/v1/devices/" + url.PathEscape(ref) }

// call is callUntimed for at most answerTimeout.
func call[Out any](ctx context.Context, c *Client, method, path string, in any) (Out, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, answerTimeout, fmt.Errorf("gave up after %v", answerTimeout))
	defer cancel()
	return callUntimed[Out](ctx, c, method, path, in)
}

// callUntimed sends in as JSON, unless it is nil, and decodes the answer. If the connection breaks, it sends the request
// once more.
func callUntimed[Out any](ctx context.Context, c *Client, method, path string, in any) (out Out, err error) {
	var body []byte
	if in != nil {
		if body, err = json.Marshal(in); err != nil {
			return out, fmt.Errorf("encode request: %w", err)
		}
	}
	key := newIdempotencyKey()
	if len(body) > maxBody { // no gateway remembers its answer; repeating such a request changes nothing
		key = ""
	}
	resp, err := c.ask(ctx, method, path, key, bytes.NewReader(body))
	if err != nil && dialing(err) == nil && ctx.Err() == nil {
		if again, err2 := c.ask(ctx, method, path, key, bytes.NewReader(body)); err2 == nil {
			resp, err = again, nil
		}
	}
	if err != nil && ctx.Err() != nil {
		return out, c.unanswered(ctx, method)
	}
	if resp, err = c.accept(resp, err); err != nil {
		return out, err
	}
	return answer[Out](resp)
}

// send sends one request and returns a successful response, whose body the caller closes.
func (c *Client) send(ctx context.Context, method, path string, body io.Reader) (*http.Response, error) {
	resp, err := c.ask(ctx, method, path, "", body)
	return c.accept(resp, err)
}

// ask sends a request, with its idempotency key if it has one.
func (c *Client) ask(ctx context.Context, method, path, key string, body io.Reader) (*http.Response, error) {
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

// answer decodes a response.
func answer[Out any](resp *http.Response) (out Out, err error) {
	defer resp.Body.Close()
	if err := json.NewDecoder(io.LimitReader(resp.Body, maxAnswer)).Decode(&out); err != nil {
		return out, fmt.Errorf("answer of the gateway: %w", err)
	}
	joinLines(&out)
	return out, nil
}

// dialing returns err if it comes from connecting: then no request was sent.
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
	return fmt.Errorf("ask the gateway at %s: %w", c.where, err)
}
