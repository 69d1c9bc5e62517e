package control

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/internal/loop"
)

const (
	firstRetry  = 250 * time.Millisecond // initial retransmission timeout of a chunk request
	maxRetry    = 2 * time.Second        // maximum retransmission timeout
	fetchWindow = 8                      // maximum chunk requests in flight
)

// ErrProtocol says that the gateway does not speak this client's version of the protocol.
var ErrProtocol = errors.New("the gateway speaks another version of the client protocol")

var errChanged = errors.New("configuration changed while it was fetched")

// ClientConfig configures [NewClient].
type ClientConfig struct {
	Source  netip.Addr // one of the device's own addresses
	Report  Report
	Send    func(packet []byte) // sends an IP packet into the tunnel and may retain it; called concurrently
	Changed func()              // called by Receive when a Fetch is needed; must not block; may be nil
}

// Client is the device's end of the protocol. It has no goroutine, and its methods may be called concurrently.
type Client struct {
	cfg     ClientConfig
	version atomic.Uint64 // version of the last fetched Config
	// interrupted is what the last Fetch has got of a chain, if it ended early.
	interrupted atomic.Pointer[partialChain]

	mu      sync.Mutex // guards the fields below
	lastID  uint32
	waiting map[uint32]chan answer // response channels by request ID, each with capacity 1
}

type answer struct {
	message
	size int // size of the IP packet in bytes
}

// NewClient returns a client. Until the first Fetch, the gateway considers the client's configuration outdated and
// sends a few push messages.
func NewClient(cfg ClientConfig) *Client {
	return &Client{cfg: cfg, lastID: rand.Uint32(), waiting: map[uint32]chan answer{}}
}

// Receive must be called with every decrypted IP packet. It reports whether the packet came from the server's address.
// If so, the caller must not pass the packet to the host. Receive never blocks and does not retain the packet.
func (c *Client) Receive(packet []byte) bool {
	if src, _ := addresses(packet); src != server4 && src != server6 {
		return false
	}
	switch m, size, ok := parsePacket(packet); {
	case !ok:
	case m.protocol == Protocol && m.kind == kindPush:
		if c.cfg.Changed != nil && (m.version == 0 || m.version != c.version.Load()) {
			c.cfg.Changed()
		}
	default:
		m.body = slices.Clone(m.body)
		c.mu.Lock()
		defer c.mu.Unlock()
		select {
		case c.waiting[m.id] <- answer{m, size}:
		default: // drop a late or duplicate response
		}
	}
	return true
}

func (c *Client) send(m message, size int) {
	c.cfg.Send(m.appendPacket(nil, c.cfg.Source, serverFor(c.cfg.Source), size))
}

// exchange sends a request, padded to size, and waits for the response. retry is the initial retransmission timeout; 0
// disables retransmission.
func (c *Client) exchange(ctx context.Context, m message, size int, retry time.Duration) (answer, error) {
	answers := make(chan answer, 1)
	c.mu.Lock()
	c.lastID = max(c.lastID+1, 1) // ID 0 marks requests whose response is ignored
	m.id = c.lastID
	c.waiting[m.id] = answers
	c.mu.Unlock()
	defer func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		delete(c.waiting, m.id)
	}()
	backoff := loop.Backoff{Min: retry, Max: maxRetry}
	for ; ; retry = backoff.Next(retry) {
		c.send(m, size)
		var again <-chan time.Time
		if retry > 0 {
			again = time.After(retry)
		}
		select {
		case <-ctx.Done():
			return answer{}, fmt.Errorf("no answer from the gateway: %w", context.Cause(ctx))
		case <-again:
		case a := <-answers:
			if a.protocol != Protocol {
				return answer{}, fmt.Errorf("%w: %d, not %d", ErrProtocol, a.protocol, Protocol)
			}
			return a, nil
		}
	}
}

// Pong is the answer to a ping.
type Pong struct {
	Gateway string // name of the gateway that serves the device
	Version uint64 // version of the device's Config; 0 if the gateway cannot build one
	RTT     time.Duration
}

// Ping sends one ping and waits for the pong until ctx is done. The ping and the pong are padded to IP packets of size
// bytes. size must not exceed MaxPacket, and 0 means no padding. The error may wrap the cause of ctx, or ErrProtocol.
func (c *Client) Ping(ctx context.Context, size int) (Pong, error) {
	if size > MaxPacket {
		return Pong{}, fmt.Errorf("a ping has at most %d bytes, not %d", MaxPacket, size)
	}
	start := time.Now()
	a, err := c.exchange(ctx, message{kind: kindPing, version: c.version.Load()}, size, 0)
	if err != nil {
		return Pong{}, err
	}
	if a.kind != kindPong || a.size < size || !isText(string(a.body), maxName) {
		return Pong{}, errors.New("the gateway's answer to a ping is malformed")
	}
	return Pong{Gateway: string(a.body), Version: a.version, RTT: time.Since(start)}, nil
}

// Fetch sends the Report with the given values of Assigned and Degraded, and returns the device's validated Config. It
// retransmits lost requests and restarts if the Config changes during the transfer. It gives up when ctx is done. The
// error may wrap the cause of ctx, or ErrProtocol. The parameter epochs is the client's chain, whose bytes need not be
// fetched again; the result may alias it.
func (c *Client) Fetch(ctx context.Context, assigned, degraded string, epochs []byte) (Config, error) {
	report := c.cfg.Report
	report.Assigned = assigned
	report.Degraded = degraded
	config, err := c.fetchConfig(ctx, report, epochs)
	for errors.Is(err, errChanged) && ctx.Err() == nil {
		config, err = c.fetchConfig(ctx, report, epochs)
	}
	if err != nil {
		return Config{}, err
	}
	c.version.Store(config.Version)
	c.send(message{kind: kindPing, version: config.Version}, 0) // acknowledges the version, as does every later ping
	return config, nil
}

// fetchConfig fetches the first chunk, which carries the version and total size, then the other chunks, and then the
// chain.
func (c *Client) fetchConfig(ctx context.Context, report Report, epochs []byte) (Config, error) {
	first, err := c.fetchChunk(ctx, 0, report.encode())
	if err != nil {
		return Config{}, err
	}
	data := make([]byte, first.position)
	copy(data, first.body)
	if err := c.fetchRange(ctx, first.version, chunkSize, data[min(chunkSize, len(data)):]); err != nil {
		return Config{}, err
	}
	config, err := Encoded{version: first.version, data: data}.decode()
	if err != nil {
		return Config{}, err
	}
	config.Epochs, err = c.fetchChain(ctx, config, epochs)
	return config, err
}

// fetchRange fills data with the bytes from a position on. The error is errChanged if the gateway has another version
// of the Config.
func (c *Client) fetchRange(ctx context.Context, version uint64, position int, data []byte) error {
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(fetchWindow)
	for offset := 0; offset < len(data); offset += chunkSize {
		g.Go(func() error {
			if ctx.Err() != nil {
				return context.Cause(ctx)
			}
			a, err := c.fetchChunk(ctx, position+offset, nil)
			if err == nil && a.version != version {
				return errChanged
			}
			// a chunk of the wrong size fails the hash check
			copy(data[offset:min(offset+chunkSize, len(data))], a.body)
			return err
		})
	}
	return g.Wait()
}

func (c *Client) fetchChunk(ctx context.Context, offset int, body []byte) (answer, error) {
	a, err := c.exchange(ctx, message{kind: kindFetch, position: uint32(offset), body: body}, 0, firstRetry)
	if err == nil && (a.kind != kindChunk || a.position > maxConfigSize) {
		return answer{}, errors.New("the gateway's configuration is malformed or too large")
	}
	return a, err
}
