package api

import (
	"encoding/csv"
	"io"
	"iter"
	"time"
)

// ExportAccess returns CSV with one row for each device and each rule or default that lets the device open flows.
// Rows without a device follow, for the flows that other hosts may open to devices. The response is streamed, and is
// aborted after an error.
var ExportAccess = download[None]("GET /v1/rules/access/export", staff, "Export all access as CSV", untimed)

// AccessRow is a row of [ExportAccess].
type AccessRow struct {
	Person      string    // the device's owner; "": none
	Device      string    // "": the source is not a device
	Destination string    // as the rule names it
	Ports       string    // as in a rule, or "all"
	Rule        string    // the beginning of a rule's ID, "default" or "built in"
	Source      string    // as the rule names it
	State       string    // of the device: "enabled", or why it cannot use its access now
	Until       time.Time // when the rule or the device expires, whichever is first; zero: never
	Note        string    // of the rule
	PersonID    string    // as in Person.ID
}

var accessColumns = []string{
	"person", "device", "destination", "ports", "rule", "source", "state", "until", "note", "person_id",
}

// WriteAccessCSV writes rows as CSV (RFC 4180) with a header line, and stops at the first error. It writes no cell that
// a spreadsheet would evaluate.
func WriteAccessCSV(w io.Writer, rows iter.Seq[AccessRow]) error {
	out := csv.NewWriter(w)
	if err := out.Write(accessColumns); err != nil {
		return err
	}
	for r := range rows {
		var until string
		if !r.Until.IsZero() {
			until = r.Until.UTC().Format(time.RFC3339)
		}
		cells := []string{r.Person, r.Device, r.Destination, r.Ports, r.Rule, r.Source, r.State, until, r.Note, r.PersonID}
		escapeFormulas(cells)
		if err := out.Write(cells); err != nil {
			return err
		}
	}
	out.Flush()
	return out.Error()
}
