package diagnostics

import (
	"context"
	"crypto/rand"
	"errors"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/mesh"
	"gatemesh/node/api"
)

// Kind is the mesh call for a piece of a gateway's report. It carries a Request. The answer has pieceSize bytes,
// and fewer at the end.
const Kind mesh.Method[Request, []byte] = "diagnostics"

// Request asks for a piece of a report.
type Request struct {
	options
	Offset int `json:"offset"` // 0 starts a new report
}

// Valid is for [mesh.Decode].
func (q *Request) Valid() bool { return q.Offset >= 0 }

const (
	pieceSize      = 32 << 10 // bytes; heartbeats share the connection
	gatewayTimeout = 25 * time.Second
	totalTimeout   = 90 * time.Second
	atOnce         = 16 // gateways queried concurrently
)

// Config supplies the contents of this gateway's report. All fields are required.
type Config struct {
	Parts []Part
	Known func(context.Context) (Known, error)
	Now   func() time.Time
}

// Gateway is a gateway whose report belongs in the archive.
type Gateway struct {
	Name string
	// Call makes a mesh call of Kind to the gateway. It is nil for this gateway.
	Call func(context.Context, Request) ([]byte, error)
}

// Collector builds archives, and serves this gateway's report to other gateways.
type Collector struct {
	cfg        Config
	collecting sync.Mutex // held during Collect

	mu      sync.Mutex                  // guards offered
	offered map[mesh.GatewayID]*offered // by requesting gateway
}

// offered is a report that another gateway fetches.
type offered struct {
	key    [32]byte
	report []byte // nil: still being generated
}

// New returns a Collector.
func New(cfg Config) *Collector { return &Collector{cfg: cfg, offered: map[mesh.GatewayID]*offered{}} }

// Collect returns an archive of the gateways' reports, noting any gateway that did not report. Only one collection runs at a
// time.
func (c *Collector) Collect(ctx context.Context, gateways []Gateway, keepNames bool) (api.Archive, error) {
	if !c.collecting.TryLock() {
		return api.Archive{}, api.Errorf(api.TooMany, "try again in a minute", "this gateway is collecting diagnostics already")
	}
	defer c.collecting.Unlock()
	o := options{KeepNames: keepNames}
	rand.Read(o.Key[:])
	all, cancel := context.WithTimeout(ctx, totalTimeout)
	defer cancel()
	results := make([]result, len(gateways))
	var g errgroup.Group
	g.SetLimit(atOnce)
	for i, gateway := range gateways {
		g.Go(func() error {
			r := &results[i]
			if r.gateway = gateway.Name; gateway.Call == nil {
				r.report, r.err = c.report(ctx, o)
			} else {
				r.report, r.err = fetch(all, gateway, o)
			}
			return nil
		})
	}
	if err := errors.Join(g.Wait(), ctx.Err()); err != nil {
		return api.Archive{}, err
	}
	return pack(results, c.cfg.Now(), keepNames)
}

// fetch returns another gateway's report. It does not pass on that gateway's error texts, which are not scrubbed.
func fetch(ctx context.Context, g Gateway, o options) (report []byte, err error) {
	ctx, cancel := context.WithTimeout(ctx, gatewayTimeout)
	defer cancel()
	for len(report) <= maxReport {
		piece, err := g.Call(ctx, Request{o, len(report)})
		switch {
		case errors.Is(err, mesh.ErrNotLinked):
			return nil, errors.New("it is not connected; if it runs, run `gatemesh diagnostics` there, too")
		case err != nil && ctx.Err() != nil:
			return nil, errors.New("it did not answer in time; run `gatemesh diagnostics` there, too")
		case err != nil:
			return nil, errors.New("it is busy, or could not answer; try again")
		}
		if report = append(report, piece...); len(piece) < pieceSize {
			return report, nil
		}
	}
	return nil, errReport
}

// Handle handles Kind. It keeps one report for each gateway, until that has all of it or has given up.
func (c *Collector) Handle(ctx context.Context, from mesh.GatewayID, q Request) ([]byte, error) {
	if q.Offset == 0 {
		if err := c.offer(ctx, from, q.options); err != nil {
			return nil, err
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	o := c.offered[from]
	if o == nil || o.key != q.Key || q.Offset > len(o.report) {
		return nil, errors.New("there is no such report")
	}
	rest := o.report[q.Offset:]
	if len(rest) < pieceSize {
		delete(c.offered, from)
	}
	return rest[:min(len(rest), pieceSize)], nil
}

// offer generates the report for a requesting gateway. It fails if one is already being generated for that gateway.
func (c *Collector) offer(ctx context.Context, to mesh.GatewayID, opts options) error {
	o := &offered{key: opts.Key}
	c.mu.Lock()
	if before := c.offered[to]; before != nil && before.report == nil {
		c.mu.Unlock()
		return errors.New("a report is being made")
	}
	c.offered[to] = o
	c.mu.Unlock()

	report, err := c.report(ctx, opts)
	c.mu.Lock()
	defer c.mu.Unlock()
	o.report = report
	time.AfterFunc(gatewayTimeout, func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		if c.offered[to] == o {
			delete(c.offered, to)
		}
	})
	return err
}
