package cli

import (
	"encoding/json"
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
	"gatemesh/node/membership/datadir"
)

func auditCommand() *cli.Command {
	return &cli.Command{
		Name: "audit", Usage: "see who changed what, and from where",
		Description: "Every gateway keeps the records of all gateways. The settings audit-level and audit-days define what is recorded\n" +
			"and for how long; see `gatemesh cluster show`.",
		Subcommands: []*cli.Command{
			derive(api.ListAudit, cli.Command{
				Name: "list", Usage: "list records, oldest first",
				Flags: []cli.Flag{&cli.IntFlag{Name: "last", Usage: "`N` number of records; 0 for all", Value: 100}},
			}, readAuditQuery, auditTable),
			derive(api.VerifyAudit, cli.Command{Name: "verify", Usage: "check that no record was changed or removed"}, nil, printAuditReport),
			fixedFormat(derive(api.ListAudit, cli.Command{
				Name: "export", Usage: "print all records as JSON, one per line",
				Flags: []cli.Flag{&cli.StringFlag{Name: "out", Usage: "`FILE` write to this file"}},
			}, readAuditQuery, exportAudit)),
		},
	}
}

func readAuditQuery(c *cli.Context, q *api.AuditQuery) error {
	if q.Last = c.Int("last"); q.Level != "all" && q.Level != "security" {
		return usagef("unknown level %q; use all or security", q.Level)
	}
	return nil
}

var auditTable = asTable(table.Row{"time", "gateway", "actor", "source", "action", "object", "changes"},
	func(r api.AuditRecord) table.Row {
		return table.Row{localTime(r.Time), r.Gateway, r.Actor, dash(r.Source), r.Action, r.Object, changesText(r.Changes)}
	})

func changesText(changes []api.AuditChange) string {
	text := make([]string, len(changes))
	for i, ch := range changes {
		before, after := auditValue(ch.Field, ch.Before), auditValue(ch.Field, ch.After)
		switch {
		case before == "":
			text[i] = ch.Field + " " + after
		default:
			text[i] = fmt.Sprintf("%s %s → %s", ch.Field, before, dash(after))
		}
	}
	return strings.Join(text, ", ")
}

// auditValue formats a field's value for display. Records store times as Unix milliseconds.
func auditValue(field, value string) string {
	ms, err := strconv.ParseInt(value, 10, 64)
	if err != nil || field != "created" && field != "started" {
		return value
	}
	return time.UnixMilli(ms).Format(time.DateTime)
}

func exportAudit(o *output, records []api.AuditRecord) error {
	write := func(w io.Writer) error {
		e := json.NewEncoder(w)
		for _, r := range records {
			if err := e.Encode(r); err != nil {
				return err
			}
		}
		return nil
	}
	if path := o.String("out"); path != "" {
		return datadir.ReplaceFile(path, write)
	}
	return write(o.stdout)
}

func printAuditReport(o *output, r api.AuditReport) error {
	for _, f := range r.Faults {
		fmt.Fprintf(o.stdout, "record %d of %s (%s, run %s) %s\n", f.Seq, f.Gateway, f.Origin, f.Run, f.Reason)
	}
	if err := o.printf("%d records, %d faults\n", r.Records, len(r.Faults)); err != nil || len(r.Faults) == 0 {
		return err
	}
	f := r.Faults[0]
	return api.Hintf("run it at other gateways: a gateway that passes this check has the original record",
		"record %d of gateway %s %s", f.Seq, f.Gateway, f.Reason)
}
