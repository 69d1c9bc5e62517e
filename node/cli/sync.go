package cli

import (
	"fmt"
	"io"
	"strconv"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

func syncCommand() *cli.Command {
	return &cli.Command{
		Name: "sync", Usage: "see whether all gateways have the latest changes",
		Subcommands: []*cli.Command{
			watchable(derive(api.SyncStatus, cli.Command{
				Name: "status", Usage: "show the replication state of each other gateway",
				Description: "BEHIND counts the records that a gateway lacks, and REVOCATIONS the changes among them that revoke access.\n" +
					"AHEAD counts the changes that the other gateway has and this one lacks. Alerts of the last day follow.",
			}, nil, toStdout(printSync))),
		},
	}
}

func printSync(w io.Writer, st api.Sync) error {
	now := time.Now()
	rows := make([]table.Row, 0, len(st.Peers))
	for _, p := range st.Peers {
		rows = append(rows, table.Row{
			dash(p.Name), syncState(p), behindText(p.Behind), p.Revocations, p.Ahead, ago(&p.Since, now), ago(p.LastSeen, now),
			p.Failed, p.ID,
		})
	}
	header := table.Row{"gateway", "state", "behind", "revocations", "ahead", "since", "last seen", "failed", "id"}
	if err := printTable(w, header, rows); err != nil || len(st.Alerts) == 0 {
		return err
	}
	rows = rows[:0]
	for _, a := range st.Alerts {
		resolved := "-"
		if a.Resolved != nil {
			resolved = ago(a.Resolved, now)
		}
		rows = append(rows, table.Row{a.Kind, dash(a.Gateway), ago(&a.Since, now), resolved, a.Text})
	}
	fmt.Fprintln(w)
	return printTable(w, table.Row{"alert", "gateway", "since", "resolved", "what"}, rows)
}

// syncState returns a gateway's replication state for display.
func syncState(p api.SyncPeer) string {
	switch {
	case p.Linked && p.InSync:
		return "in sync"
	case p.Linked && p.Differs:
		return "differs"
	case p.Linked:
		return "behind"
	}
	return "not connected"
}

func behindText(n int) string {
	if n >= 10_000 {
		return "10000+"
	}
	return strconv.Itoa(n)
}

func resyncCommand() *cli.Command {
	return derive(api.Resync, cli.Command{
		Name: "resync", Usage: "compare all data with another gateway and repair differences", ArgsUsage: "GATEWAY",
		Description: "Gateways do this by themselves when they find a difference. Missing records are exchanged; none is removed.",
	}, nil, func(o *output, r api.Resynced) error {
		return o.printf("differed  %d of 256 parts\nreceived  %d records\nsent      %d records\n", r.Buckets, r.Received, r.Sent)
	})
}
