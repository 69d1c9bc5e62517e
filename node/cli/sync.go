package cli

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

func syncCommand() *cli.Command {
	return watchable(derive(api.SyncStatus, cli.Command{
		Name: "sync", Usage: "show whether all gateways have the latest changes",
		Description: "BEHIND is the number of records that the listed gateway lacks. REVOCATIONS is how many of the missing changes\n" +
			"revoke access. AHEAD is the number of changes that the listed gateway has and this gateway lacks. Below the table\n" +
			"follow the objects that differ, up to 100 for each gateway and direction.",
	}, nil, toStdout(printSync)))
}

func printSync(w io.Writer, st api.Sync) error {
	now := time.Now()
	rows := make([]table.Row, 0, len(st.Peers))
	for _, p := range st.Peers {
		rows = append(rows, table.Row{
			dash(p.Name), syncState(p), behindText(p.Behind), p.Revocations, p.Ahead, ago(&p.Since, now),
			ago(p.LastSeen, now),
			p.Failed, p.ID,
		})
	}
	header := table.Row{"gateway", "state", "behind", "revocations", "ahead", "since", "last seen", "failed", "id"}
	if err := printList(w, "This is the only gateway, so there is nothing to compare.", header, rows); err != nil {
		return err
	}
	return printDifferences(w, st, now)
}

// printDifferences prints the objects that differ, if any.
func printDifferences(w io.Writer, st api.Sync, now time.Time) error {
	var rows []table.Row
	add := func(missingAt string, list *api.SyncObjects) {
		if list == nil {
			return
		}
		for _, o := range list.Objects {
			rows = append(rows, table.Row{missingAt, o.Kind + " " + o.Name, changeText(o), o.Gateway, ago(&o.At, now)})
		}
		if more := list.Total - len(list.Objects); more > 0 {
			rows = append(rows, table.Row{missingAt, fmt.Sprintf("%d more", more), "-", "-", "-"})
		} else if list.Total == 0 {
			rows = append(rows, table.Row{missingAt, "only records such as the audit log", "-", "-", "-"})
		}
	}
	for _, p := range st.Peers {
		add(cmp.Or(p.Name, p.ID), p.Lacks)
		add(st.Gateway, p.Has)
	}
	if rows == nil {
		return nil
	}
	fmt.Fprintln(w)
	return printTable(w, table.Row{"missing at", "object", "change", "made at", "when"}, rows)
}

func changeText(o api.SyncObject) string {
	text := o.Change
	if len(o.Fields) > 0 {
		text += ": " + strings.Join(o.Fields, ", ")
	}
	if o.Revokes {
		text += " (revocation)"
	}
	return text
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
		return o.printf("differed  %d of 256 parts\nreceived  %d records\nsent      %d records\n",
			r.Buckets, r.Received, r.Sent)
	})
}

func conflictsCommand() *cli.Command {
	return derive(api.ListConflicts, cli.Command{
		Name: "conflicts", Usage: "list conflicting changes that were made at different gateways",
		Description: "After a network split the newer of two changes wins, and the other one is listed here until it is resolved.\n" +
			"Also listed: devices with the same name or key, and devices that got another address.\n" +
			"All gateways list the same conflicts; the newest 1000 are kept.\n\n" +
			"The reason \"dropped\" marks a change that the gateway of an eviction or of `key rotate all` lacked. The change is not in effect,\n" +
			"and may be forged. It is listed until it is resolved, or until the gateway that made it sends it again.\n" +
			"If such a change disables or otherwise restricts a device, user or rule, it stays in effect, with the reason \"kept\".\n\n" +
			"The reason \"held\" marks a change that would give access, and that was made at a gateway which was away for over 30 days.\n" +
			"It may bring back what was removed meanwhile, so it waits for you. A device, user or rule that was added is disabled until then.\n\n" +
			"The reason \"store replaced\" says that a gateway has replaced its damaged store, and lost the changes that only it had.\n" +
			"Resolving the entry dismisses it.",
		Subcommands: []*cli.Command{
			derive(api.ResolveConflict, cli.Command{
				Name: "resolve", Usage: "resolve a conflict by keeping one of the two values", ArgsUsage: "ID",
				Description: "ID is a prefix of a conflict's id, at least 6 digits. A dropped or held change is applied with --take other, and otherwise dismissed.\n" +
					"A kept restriction is undone with --take other, and otherwise confirmed.",
			}, checkResolution, nil),
			derive(api.UndoKept, cli.Command{
				Name: "undo", Usage: "undo all restrictions that an eviction has kept",
				Description: "A thief may have forged them. First confirm those that you recognise, with `gatemesh cluster conflicts resolve ID`.",
			}, nil, printResolved("No restrictions are kept.")),
			derive(api.AcceptHeld, cli.Command{
				Name: "accept", Usage: "apply all held changes of gateways that were away for over 30 days",
				Description: "They may bring back what was removed meanwhile. First dismiss those, with `gatemesh cluster conflicts resolve ID`.",
			}, nil, printResolved("No changes are held.")),
		},
	}, nil, printConflicts)
}

// changeSections are the reasons of the conflicts that have changes, each with the text above those changes.
var changeSections = []struct{ reason, title string }{
	{"dropped", "Dropped changes are not in effect, and may be forged. Apply one with `gatemesh cluster conflicts resolve ID --take other`,\n" +
		"or dismiss it without --take:"},
	{"kept", "Kept restrictions are in effect, and may be forged. Confirm one with `gatemesh cluster conflicts resolve ID`.\n" +
		"`gatemesh cluster conflicts undo` ends all the others, by these changes:"},
	{"held", "Held changes come from a gateway that was away for over 30 days, and give no access yet. Dismiss one with\n" +
		"`gatemesh cluster conflicts resolve ID`. `gatemesh cluster conflicts accept` applies all the others:"},
}

// printConflicts prints the table, and then all that taking the other side would do, for the conflicts that say so.
func printConflicts(o *output, all []api.Conflict) error {
	if err := conflictTable(o, all); err != nil {
		return err
	}
	for _, section := range changeSections {
		some := slices.DeleteFunc(slices.Clone(all), func(c api.Conflict) bool { return c.Reason != section.reason })
		if len(some) == 0 {
			continue
		}
		if err := printConflictChanges(o, "\n"+section.title, some); err != nil {
			return err
		}
	}
	return nil
}

func printConflictChanges(o *output, title string, all []api.Conflict) error {
	if err := o.printf("%s\n", title); err != nil {
		return err
	}
	for _, c := range all {
		warning := ""
		if c.Revokes {
			warning = " (may have revoked access)"
		}
		if err := o.printf("  %.8s  %s %s%s: %s\n", c.ID, c.Kind, c.Name, warning, strings.Join(c.Changes, "; ")); err != nil {
			return err
		}
	}
	return nil
}

// printResolved returns a printer of the changes that resolving several conflicts has made.
func printResolved(none string) printer[api.Resolved] {
	return func(o *output, r api.Resolved) error {
		if len(r.Conflicts) == 0 {
			return o.printf("%s\n", none)
		}
		return printConflictChanges(o, "Resolved "+count(len(r.Conflicts), "conflict")+":", r.Conflicts)
	}
}

var conflictTable = asTable("No conflicts.",
	table.Row{"id", "kind", "name", "field", "reason", "current", "written", "other", "written"},
	func(x api.Conflict) table.Row {
		return table.Row{
			x.ID[:min(len(x.ID), 8)], x.Kind, x.Name, dash(x.Field), x.Reason,
			sideText(x.Stands), writtenText(x.Stands), sideText(x.Other), writtenText(x.Other),
		}
	})

func checkResolution(_ *cli.Context, r *api.Resolution) error {
	if r.Take != api.TakeWinner && r.Take != api.TakeOther {
		return usagef("--take is winner or other, not %q", r.Take)
	}
	return nil
}

// sideText formats one of a conflict's two values on a single line.
func sideText(s api.ConflictSide) string {
	switch {
	case s.Secret:
		return "(secret)"
	case s.At == nil:
		return "-"
	}
	text := s.Value
	if q := strconv.Quote(text); q != `"`+text+`"` || strings.Contains(text, " ") || text == "" {
		text = q
	}
	if r := []rune(text); len(r) > 40 {
		text = string(r[:39]) + "…"
	}
	return text
}

func writtenText(s api.ConflictSide) string {
	if s.At == nil {
		return "-"
	}
	return fmt.Sprintf("%s by %s", s.At.UTC().Format(time.RFC3339), s.Gateway)
}

func deviceAddressesCommand() *cli.Command {
	return derive(api.ListAddresses, cli.Command{
		Name: "addresses", Usage: "list the addresses inside the tunnel, and their devices",
	}, nil, addressTable)
}

var addressTable = asTable("No addresses.",
	table.Row{"address", "device", "state", "why", "id"}, func(a api.Address) table.Row {
		state := "kept"
		switch {
		case !a.Keeps:
			state = "lost"
		case a.Contested:
			state = "contested"
		}
		return table.Row{a.Address, a.Device, state, a.Why, a.ID}
	})
