// Package diagnostics builds one archive about all gateways that is safe to attach to a public bug report.
//
// Two defences keep secrets out. First, only allowlisted data is read: the [Part]s that the caller names, and [Log]
// values under known keys. Second, all text passes through a scrubber on the gateway that it comes from, because only
// that gateway knows its own secrets. The scrubbers of one archive share a random key, so that a name gets the same
// pseudonym on every gateway. The key is discarded afterwards.
package diagnostics

import (
	"archive/zip"
	"bytes"
	"cmp"
	"compress/gzip"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"regexp"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/internal/fault"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/internal/printable"
	"gatemesh/mesh"
	"gatemesh/node/api"
)

// Kind is the mesh call that fetches one piece of a gateway's report. It carries a Request. The response has pieceSize
// bytes; only the last piece is shorter.
const Kind mesh.Method[Request, []byte] = "diagnostics"

// Request asks for a piece of a report.
type Request struct {
	options
	Offset int `json:"offset"` // 0 starts a new report
}

// Valid reports whether the request is well formed. [mesh.Decode] calls it.
func (q *Request) Valid() bool { return q.Offset >= 0 }

const (
	pieceSize      = 32 << 10 // in bytes; small because heartbeats share the connection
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

	mu      sync.Mutex              // guards offered
	offered map[gateway.ID]*offered // by requesting gateway
}

// offered is a report that another gateway fetches.
type offered struct {
	key    [32]byte
	report []byte // nil: still being generated
}

// New returns a Collector.
func New(cfg Config) *Collector { return &Collector{cfg: cfg, offered: map[gateway.ID]*offered{}} }

// Collect returns an archive of the gateways' reports, noting any gateway that did not report. Only one collection runs
// at a time.
func (c *Collector) Collect(ctx context.Context, gateways []Gateway, q api.DiagnosticsQuery) (api.Archive, error) {
	if !c.collecting.TryLock() {
		return api.Archive{}, fault.Errorf(fault.TooMany, "try again in a minute",
			"this gateway is collecting diagnostics already")
	}
	defer c.collecting.Unlock()
	o := options{KeepNames: q.KeepNames, Profile: q.CPUProfile}
	rand.Read(o.Key[:])
	all, cancel := context.WithTimeout(ctx, totalTimeout)
	defer cancel()
	results := make([]result, len(gateways))
	var g errgroup.Group
	g.SetLimit(atOnce)
	for i, gateway := range gateways {
		g.Go(func() error {
			r := &results[i]
			r.gateway = gateway.Name
			if gateway.Call == nil {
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
	return pack(results, c.cfg.Now(), q.KeepNames)
}

// fetch returns another gateway's report. It does not pass on that gateway's error texts, which are not scrubbed.
func fetch(ctx context.Context, g Gateway, o options) (report []byte, err error) {
	ctx, cancel := context.WithTimeout(ctx, gatewayTimeout)
	defer cancel()
	for len(report) <= maxReport {
		piece, err := g.Call(ctx, Request{o, len(report)})
		switch {
		case errors.Is(err, mesh.ErrNotLinked):
			return nil, errors.New("it is not connected; if it runs, run `gatemesh cluster diagnostics` [at that gateway], too")
		case err != nil && ctx.Err() != nil:
			return nil, errors.New("it did not answer in time; run `gatemesh cluster diagnostics` [at that gateway], too")
		case err != nil:
			return nil, errors.New("it is busy, or could not answer; try again")
		}
		report = append(report, piece...)
		if len(piece) < pieceSize {
			return report, nil
		}
	}
	return nil, errReport
}

// Handle serves calls of Kind. It keeps one report for each requesting gateway, until that gateway has fetched the
// whole report or has given up.
func (c *Collector) Handle(ctx context.Context, from gateway.ID, q Request) ([]byte, error) {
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
func (c *Collector) offer(ctx context.Context, to gateway.ID, opts options) error {
	o := &offered{key: opts.Key}
	c.mu.Lock()
	if before := c.offered[to]; before != nil && before.report == nil {
		c.mu.Unlock()
		return errors.New("a report is already being generated")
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

// Part is one file in the directory of a gateway.
type Part struct {
	Name string
	// Read returns Text, Metrics, or a value to be written as JSON.
	Read func(context.Context) (any, error)
}

// Limits of a report. Sizes are in bytes.
const (
	partTimeout = 12 * time.Second // the doctor checks take up to ten seconds
	maxFiles    = 64
	maxFile     = 2 << 20
	maxReport   = 4 << 20  // compressed
	maxUnpacked = 32 << 20 // as JSON
)

// options are the same for all reports of an archive.
type options struct {
	Key       [32]byte `json:"key"` // the key from which pseudonyms are derived
	KeepNames bool     `json:"keep_names"`
	Profile   bool     `json:"profile,omitempty"`
}

// reportFile is a Part after reading and scrubbing. A report is the gzipped JSON array of one gateway's files.
type reportFile struct {
	Name    string `json:"name"`
	Content string `json:"content"`
	Binary  []byte `json:"binary,omitempty"` // in the place of Content
	Problem string `json:"problem"`          // why Content is missing or incomplete
}

// begin starts the read function in the background. The returned function waits for the result, or until ctx ends. A
// read that is stuck is abandoned, so that a gateway that hangs still delivers a report. The report of such a gateway
// is the most useful one.
func begin[T any](ctx context.Context, read func(context.Context) (T, error)) func() (T, error) {
	var value T
	var err error
	done := make(chan struct{})
	go func() {
		defer close(done)
		value, err = read(ctx)
	}()
	return func() (none T, _ error) {
		loop.Wait(ctx, done, nil)
		select {
		case <-done:
			return value, err
		default:
			return none, context.Cause(ctx)
		}
	}
}

// report generates this gateway's report.
func (c *Collector) report(ctx context.Context, o options) ([]byte, error) {
	var files []reportFile
	if o.Profile { // first, so that it does not show the reading of the parts
		files = append(files, profileCPU(ctx))
	}
	ctx, cancel := context.WithTimeoutCause(ctx, partTimeout, fmt.Errorf("no answer within %v", partTimeout))
	defer cancel()
	parts := c.cfg.Parts
	waits, contents, errs := make([]func() (any, error), len(parts)), make([]any, len(parts)), make([]error, len(parts))
	for i, p := range parts {
		waits[i] = begin(ctx, p.Read)
	}
	known, unknown := begin(ctx, c.cfg.Known)()
	s := newScrubber(o, known)
	s.blind = unknown != nil
	for i, wait := range waits {
		contents[i], errs[i] = wait()
		if e, ok := contents[i].(excerpt); ok {
			s.learnDevices(e)
		}
	}
	for i, p := range parts {
		files = append(files, s.file(p.Name, contents[i], errs[i]))
	}
	var b bytes.Buffer
	w := gzip.NewWriter(&b)
	err := errors.Join(json.NewEncoder(w).Encode(files), w.Close())
	return b.Bytes(), err
}

// file returns one file of a report, with its secrets and names redacted. If the list of secrets and names could not be
// loaded (s.blind), all texts in the file are hidden. Goroutine stacks are the exception, because they need no
// redaction.
func (s *scrubber) file(name string, content any, err error) reportFile {
	f := reportFile{Name: name}
	if err == nil {
		f.Content, err = s.render(content)
	}
	_, needsNoScrub := content.(stacks)
	switch e, _ := content.(excerpt); {
	case s.blind && !needsNoScrub:
		f.Problem = "texts are hidden, because the gateway cannot load the list of secrets and names that must be redacted"
	case err != nil:
		f.Problem = s.text(err.Error())
	case e.dropped > 0:
		f.Problem = fmt.Sprintf("%d lines were dropped to save space; they belong to the most frequent messages",
			e.dropped)
	}
	if len(f.Content) > maxFile {
		f.Problem = fmt.Sprintf("truncated to the last %d of %d bytes", maxFile, len(f.Content))
		_, f.Content, _ = strings.Cut(f.Content[len(f.Content)-maxFile:], "\n")
	}
	return f
}

var (
	errReport = errors.New("its answer is malformed or too long")
	fileName  = regexp.MustCompile(`^[a-z][a-z0-9-]{0,31}\.[a-z]{1,8}$`)
)

// decodeReport decodes a report. It ensures that the file names are safe to use as paths, and that the problem texts
// are safe to print on a terminal.
func decodeReport(report []byte) (files []reportFile, err error) {
	r, err := gzip.NewReader(bytes.NewReader(report))
	if err != nil {
		return nil, errReport
	}
	d := json.NewDecoder(io.LimitReader(r, maxUnpacked))
	if t, err := d.Token(); err != nil || t != json.Delim('[') {
		return nil, errReport
	}
	for seen := map[string]bool{}; d.More(); {
		var f reportFile
		if len(files) == maxFiles || d.Decode(&f) != nil || !fileName.MatchString(f.Name) ||
			seen[f.Name] || len(f.Content)+len(f.Binary) > maxFile {
			return nil, errReport
		}
		f.Problem = printable.Text(shorten(f.Problem))
		files = append(files, f)
		seen[f.Name] = true
	}
	if _, err := d.Token(); err != nil {
		return nil, errReport
	}
	return files, nil
}

// result is one gateway's report, or the error from fetching it.
type result struct {
	gateway string
	report  []byte
	err     error
}

// top is the archive's top-level directory.
const top = "gatemesh-diagnostics/"

var unfitForPath = regexp.MustCompile(`^\.|[^\w.-]`)

// pack builds the archive from results, decoding one report at a time.
func pack(results []result, now time.Time, keepNames bool) (api.Archive, error) {
	a := api.Archive{Made: now.UTC().Truncate(time.Second), Privacy: privacy(keepNames)}
	var b bytes.Buffer
	z := zip.NewWriter(&b)
	add := func(name, content string) error {
		h := &zip.FileHeader{Name: top + name, Method: zip.Deflate, Modified: a.Made}
		h.SetMode(0o600)
		w, err := z.CreateHeader(h)
		if err == nil {
			_, err = io.WriteString(w, content)
		}
		return err
	}
	taken := map[string]bool{"readme.txt": true}
	for _, r := range results {
		g := api.ArchivedGateway{
			Name:  cmp.Or(unfitForPath.ReplaceAllString(r.gateway, "_"), "_"),
			Files: []api.ArchivedFile{},
		}
		for taken[strings.ToLower(g.Name)] { // after a partition two gateways can have one name
			g.Name += "_"
		}
		taken[strings.ToLower(g.Name)] = true
		files, err := decodeReport(r.report)
		if r.err != nil {
			err = r.err
		}
		if err != nil {
			g.Problem = err.Error()
		}
		for _, f := range files {
			f.Content += string(f.Binary)
			g.Files = append(g.Files, api.ArchivedFile{Name: f.Name, Size: len(f.Content), Problem: f.Problem})
			if f.Content == "" {
				continue
			}
			if err := add(g.Name+"/"+f.Name, f.Content); err != nil {
				return a, fmt.Errorf("write archive: %w", err)
			}
		}
		a.Gateways = append(a.Gateways, g)
	}
	readme := fmt.Sprintf("Diagnostics of a gatemesh cluster, made %s. All times in logs are UTC.\n\n%s",
		a.Made.Format(time.RFC3339), a.Listing())
	if err := add("README.txt", readme); err != nil {
		return a, fmt.Errorf("write archive: %w", err)
	}
	if err := z.Close(); err != nil {
		return a, fmt.Errorf("write archive: %w", err)
	}
	a.Zip = b.Bytes()
	return a, nil
}

// privacy describes for the reader what was removed or pseudonymized.
func privacy(keepNames bool) []string {
	const (
		out      = "Left out: keys, tokens, passwords, quoted input, paths of URLs, the environment, the list of devices, the audit log."
		personal = "names of people and devices, e-mail addresses, notes, host names, public IP addresses."
		stays    = "Readable: names of gateways, sites, networks, tags and interfaces; private addresses, ports, paths, versions, times."
	)
	if keepNames {
		return []string{out, stays, "Readable, too, so NOT FOR THE PUBLIC: " + personal}
	}
	return []string{out, "Replaced by pseudonyms: " + personal, stays}
}
