package api

import (
	"fmt"
	"strings"
	"text/tabwriter"
	"time"
)

// Diagnostics returns one archive about all gateways, without secrets. It takes some seconds, and at most two minutes.
var Diagnostics = op[DiagnosticsQuery, Archive]("GET /v1/diagnostics", admins,
	"Get a diagnostics archive of all gateways, for a bug report", timeout(diagnosticsTimeout), beforeStart)

// DiagnosticsQuery selects what an [Archive] may reveal.
type DiagnosticsQuery struct {
	KeepNames bool `query:"keep_names"` // don't pseudonymise people, devices, hosts and public addresses
}

// Archive is the diagnostics of a cluster.
type Archive struct {
	Made     time.Time         `json:"made"`
	Gateways []ArchivedGateway `json:"gateways"` // the responding gateway first
	Privacy  []string          `json:"privacy"`  // sentences about what is left out, and what is not
	Zip      []byte            `json:"zip,omitempty"`
}

// ArchivedGateway is a directory of an [Archive].
type ArchivedGateway struct {
	Name    string         `json:"name"`
	Problem string         `json:"problem,omitempty"` // why it has no files
	Files   []ArchivedFile `json:"files"`
}

// ArchivedFile is a file of an [Archive]. An empty one is only listed.
type ArchivedFile struct {
	Name    string `json:"name"`
	Size    int    `json:"size"`              // in bytes
	Problem string `json:"problem,omitempty"` // why it is empty or incomplete
}

// Listing returns the archive's table of contents as text.
func (a Archive) Listing() string {
	var b strings.Builder
	w := tabwriter.NewWriter(&b, 0, 0, 2, ' ', 0)
	for _, g := range a.Gateways {
		if g.Problem != "" {
			fmt.Fprintf(w, "%s/ is missing: %s\n", g.Name, g.Problem)
		}
		for _, f := range g.Files {
			fmt.Fprintln(w, strings.TrimSpace(fmt.Sprintf("%s/%s\t%7d B  %s", g.Name, f.Name, f.Size, f.Problem)))
		}
	}
	_ = w.Flush() // writing to a Builder cannot fail
	return b.String() + "\n" + strings.Join(a.Privacy, "\n") + "\n"
}

// diagnosticsTimeout is how long a client waits for an Archive.
const diagnosticsTimeout = 2 * time.Minute
