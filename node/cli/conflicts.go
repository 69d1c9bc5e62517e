package cli

import (
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

func conflictsCommand() *cli.Command {
	return derive(api.ListConflicts, cli.Command{
		Name: "conflicts", Usage: "list conflicting changes that were made at different gateways",
		Description: "After a network split the newer of two changes wins, and the other one is listed here until it is resolved.\n" +
			"Also listed: devices with the same name, devices that got another address, and changes by a gateway whose\n" +
			"clock is more than a day ahead. All gateways list the same conflicts; the newest 1000 are kept.",
		Subcommands: []*cli.Command{
			derive(api.ListConflicts, cli.Command{
				Name: "list", Usage: "list conflicts (the default)",
			}, nil, conflictTable),
			derive(api.ResolveConflict, cli.Command{
				Name: "resolve", Usage: "resolve a conflict by keeping one of the two values", ArgsUsage: "ID",
				Description: "ID is a prefix of a conflict's id, at least 6 digits.",
			}, checkResolution, nil),
		},
	}, nil, conflictTable)
}

var conflictTable = asTable(table.Row{"id", "kind", "name", "field", "reason", "current", "written", "other", "written"},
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

// sideText formats one side's value on a single line.
func sideText(s api.Side) string {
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

func writtenText(s api.Side) string {
	if s.At == nil {
		return "-"
	}
	return fmt.Sprintf("%s by %s", s.At.UTC().Format(time.RFC3339), s.Gateway)
}

func addressCommand() *cli.Command {
	return &cli.Command{
		Name: "address", Usage: "list the addresses inside the tunnel",
		Subcommands: []*cli.Command{
			derive(api.ListAddresses, cli.Command{
				Name: "list", Usage: "list addresses and their devices",
			}, nil, addressTable),
		},
	}
}

var addressTable = asTable(table.Row{"address", "device", "state", "why", "id"}, func(a api.Address) table.Row {
	state := "kept"
	switch {
	case !a.Keeps:
		state = "lost"
	case a.Contested:
		state = "contested"
	}
	return table.Row{a.Address, a.Device, state, a.Why, a.ID}
})
