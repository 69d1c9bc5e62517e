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
	since := &cli.StringFlag{Name: "since", Usage: "`TIME` first time to show: 2006-01-02, 2006-01-02T15:04:05Z, or 24h for the last day"}
	level := &cli.StringFlag{Name: "level", Usage: "`LEVEL` all or security", Value: "all"}
	return &cli.Command{
		Name: "audit", Usage: "see who changed what, and from where",
		Description: "Every gateway keeps the records of all gateways. The settings audit-level and audit-days define what is recorded\n" +
			"and for how long; see `gatemesh cluster show`.",
		Subcommands: []*cli.Command{
			{
				Name: "list", Aliases: []string{"ls"}, Usage: "list records, oldest first",
				Flags: []cli.Flag{since, level, &cli.IntFlag{Name: "last", Usage: "`N` number of records; 0 for all", Value: 100}, jsonFlag}, Action: auditList,
			},
			{Name: "verify", Usage: "check that no record was changed or removed", Flags: []cli.Flag{jsonFlag}, Action: auditVerify},
			{
				Name: "export", Usage: "print all records as JSON, one per line",
				Flags: []cli.Flag{since, level, &cli.StringFlag{Name: "out", Usage: "`FILE` write to this file"}}, Action: auditExport,
			},
		},
	}
}

// auditQuery reads --since and --level.
func auditQuery(c *cli.Context, last int) (q api.AuditQuery, err error) {
	q = api.AuditQuery{Level: c.String("level"), Last: last}
	if q.Level != "all" && q.Level != "security" {
		return q, usagef("unknown level %q; use all or security", q.Level)
	}
	q.Since, err = timeFlag(c, "since", time.Now(), time.Now())
	return q, err
}

func listAudit(c *cli.Context, last int, f func([]api.AuditRecord) error) error {
	if err := noArgs(c); err != nil {
		return err
	}
	q, err := auditQuery(c, last)
	if err != nil {
		return err
	}
	return ask(c, func(s *api.Client) error {
		records, err := api.ListAudit.Call(c.Context, s, "", q)
		if err != nil {
			return err
		}
		return f(records)
	})
}

func auditList(c *cli.Context) error {
	return listAudit(c, c.Int("last"), func(records []api.AuditRecord) error {
		if c.Bool("json") {
			return printJSON(c.App.Writer, records)
		}
		rows := make([]table.Row, 0, len(records))
		for _, r := range records {
			rows = append(rows, table.Row{
				r.Time.Local().Format(time.DateTime), r.Gateway, r.Actor, dash(r.Source), r.Action, r.Object, changesText(r.Changes),
			})
		}
		return printTable(c.App.Writer, table.Row{"time", "gateway", "actor", "source", "action", "object", "changes"}, rows)
	})
}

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

// auditValue returns the value of a field for people: records have times in Unix milliseconds.
func auditValue(field, value string) string {
	ms, err := strconv.ParseInt(value, 10, 64)
	if err != nil || field != "created" && field != "started" {
		return value
	}
	return time.UnixMilli(ms).Format(time.DateTime)
}

func auditExport(c *cli.Context) error {
	return listAudit(c, 0, func(records []api.AuditRecord) error {
		write := func(w io.Writer) error {
			e := json.NewEncoder(w)
			for _, r := range records {
				if err := e.Encode(r); err != nil {
					return err
				}
			}
			return nil
		}
		if path := c.String("out"); path != "" {
			return datadir.ReplaceFile(path, write)
		}
		return write(c.App.Writer)
	})
}

func auditVerify(c *cli.Context) error {
	if err := noArgs(c); err != nil {
		return err
	}
	return ask(c, func(s *api.Client) error {
		r, err := api.VerifyAudit.Call(c.Context, s, "", nil)
		if err != nil {
			return err
		}
		if c.Bool("json") {
			err = printJSON(c.App.Writer, r)
		} else {
			for _, f := range r.Faults {
				_, _ = fmt.Fprintf(c.App.Writer, "record %d of %s (%s, run %s) %s\n", f.Seq, f.Gateway, f.Origin, f.Run, f.Reason)
			}
			_, err = fmt.Fprintf(c.App.Writer, "%d records, %d faults\n", r.Records, len(r.Faults))
		}
		if err != nil || len(r.Faults) == 0 {
			return err
		}
		f := r.Faults[0]
		return api.Hintf("run it at other gateways: one whose records are intact has the original",
			"record %d of gateway %s %s", f.Seq, f.Gateway, f.Reason)
	})
}
