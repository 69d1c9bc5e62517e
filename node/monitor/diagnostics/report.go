package diagnostics

import (
	"bytes"
	"compress/gzip"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"regexp"
	"strings"
	"time"
	"unicode"

	"gatemesh/node/loop"
)

// Part is one file in the directory of a gateway.
type Part struct {
	Name string
	// Read returns Text, Metrics, or a value to be written as JSON.
	Read func(context.Context) (any, error)
}

// Limits of a report. Sizes are in bytes.
const (
	partTimeout = 12 * time.Second // doctor takes up to ten
	maxFiles    = 64
	maxFile     = 2 << 20
	maxReport   = 4 << 20  // compressed
	maxUnpacked = 32 << 20 // as JSON
)

// options are the same for all reports of an archive.
type options struct {
	Key       [32]byte `json:"key"` // of the pseudonyms
	KeepNames bool     `json:"keep_names"`
}

// reportFile is a Part after reading and scrubbing. A report is the gzipped JSON array of one gateway's files.
type reportFile struct {
	Name    string `json:"name"`
	Content string `json:"content"`
	Problem string `json:"problem"` // why Content is missing or incomplete
}

// begin starts read in the background, and returns a function that waits for the result until ctx ends. A stuck read is
// abandoned, because the report of a hanging gateway is the most valuable one.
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
	files := make([]reportFile, len(parts))
	for i, p := range parts {
		files[i] = s.file(p.Name, contents[i], errs[i])
	}
	var b bytes.Buffer
	w := gzip.NewWriter(&b)
	err := errors.Join(json.NewEncoder(w).Encode(files), w.Close())
	return b.Bytes(), err
}

func (s *scrubber) file(name string, content any, err error) reportFile {
	f := reportFile{Name: name}
	if err == nil {
		f.Content, err = s.render(content)
	}
	_, needsNoScrub := content.(stacks)
	switch e, _ := content.(excerpt); {
	case s.blind && !needsNoScrub:
		f.Problem = "texts are hidden: the gateway cannot read which secrets and names it has"
	case err != nil:
		f.Problem = s.text(err.Error())
	case e.dropped > 0:
		f.Problem = fmt.Sprintf("%d lines of the most frequent messages were dropped", e.dropped)
	}
	if len(f.Content) > maxFile {
		f.Problem = fmt.Sprintf("only the last %d of %d bytes", maxFile, len(f.Content))
		_, f.Content, _ = strings.Cut(f.Content[len(f.Content)-maxFile:], "\n")
	}
	return f
}

var (
	errReport = errors.New("its answer is malformed or too long")
	fileName  = regexp.MustCompile(`^[a-z][a-z0-9-]{0,31}\.[a-z]{1,8}$`)
)

// decodeReport decodes a report, and ensures that its file names are safe as paths and its problem texts safe on a terminal.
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
		if len(files) == maxFiles || d.Decode(&f) != nil || !fileName.MatchString(f.Name) || seen[f.Name] || len(f.Content) > maxFile {
			return nil, errReport
		}
		f.Problem = strings.Join(strings.FieldsFunc(shorten(f.Problem), func(r rune) bool { return !unicode.IsPrint(r) }), " ")
		files, seen[f.Name] = append(files, f), true
	}
	if _, err := d.Token(); err != nil {
		return nil, errReport
	}
	return files, nil
}
