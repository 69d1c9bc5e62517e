package diagnostics

import (
	"archive/zip"
	"bytes"
	"cmp"
	"fmt"
	"io"
	"regexp"
	"strings"
	"time"

	"gatemesh/node/api"
)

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
		g := api.ArchivedGateway{Name: cmp.Or(unfitForPath.ReplaceAllString(r.gateway, "_"), "_"), Files: []api.ArchivedFile{}}
		for taken[strings.ToLower(g.Name)] { // after a partition two gateways can have one name
			g.Name += "_"
		}
		taken[strings.ToLower(g.Name)] = true
		files, err := decodeReport(r.report)
		if err := cmp.Or(r.err, err); err != nil {
			g.Problem = err.Error()
		}
		for _, f := range files {
			if g.Files = append(g.Files, api.ArchivedFile{Name: f.Name, Size: len(f.Content), Problem: f.Problem}); f.Content == "" {
				continue
			}
			if err := add(g.Name+"/"+f.Name, f.Content); err != nil {
				return a, fmt.Errorf("write archive: %w", err)
			}
		}
		a.Gateways = append(a.Gateways, g)
	}
	readme := fmt.Sprintf("Diagnostics of a gatemesh cluster, made %s. All times in logs are UTC.\n\n%s", a.Made.Format(time.RFC3339), a.Listing())
	if err := cmp.Or(add("README.txt", readme), z.Close()); err != nil {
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
