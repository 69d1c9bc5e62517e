package cli

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

// dnsRecordCommands returns the subcommands of `gatemesh dns` that manage records.
func dnsRecordCommands() []*cli.Command {
	return []*cli.Command{
		derive(api.AddDNSRecord, cli.Command{
			Name:      "add",
			Usage:     "give a name addresses, for the devices in the tunnel",
			ArgsUsage: "NAME TARGET...",
			Description: "Example: gatemesh dns add wiki.corp.example 10.0.0.5\n" +
				"A TARGET is an IPv4 or IPv6 address, or device:NAME. '*.DOMAIN' stands for all names below a domain.\n" +
				"The targets are added to those that the name has. Other names and types, such as MX, are still forwarded.",
		}, readNewDNSRecord, printAddedDNSRecord),
		derive(api.ListDNSRecords, cli.Command{Name: "list", Usage: "list the records"}, nil, dnsRecordTable),
		derive(api.RemoveDNSRecord, cli.Command{
			Name:      "remove",
			Usage:     "remove the records of a name, or only those with the given targets",
			ArgsUsage: "NAME [TARGET...]",
		}, readRemovedTargets, nil),
	}
}

func readNewDNSRecord(c *cli.Context, r *api.NewDNSRecord) error {
	r.Name = c.Args().First()
	r.Targets = commaFields(strings.Join(c.Args().Tail(), ","))
	return nil
}

func readRemovedTargets(c *cli.Context, r *api.DNSRecordRemoval) error {
	r.Targets = strings.Join(c.Args().Tail(), ",")
	if c.NArg() > 1 && len(commaFields(r.Targets)) == 0 { // an empty variable in a script must not mean all
		return usagef("TARGET is empty")
	}
	return nil
}

func printAddedDNSRecord(o *output, r api.DNSRecord) error {
	if r.Problem != "" {
		fmt.Fprintf(o.notes, "warning: %s\n", r.Problem)
	}
	return o.printf("%s resolves to %s.\n", r.Name, cmp.Or(joinAddresses(r.Addresses), "no address"))
}

var dnsRecordTable = asTable("No records. Add one with `gatemesh dns add NAME ADDRESS`.",
	table.Row{"name", "targets", "addresses", "problem"}, func(r api.DNSRecord) table.Row {
		return table.Row{r.Name, strings.Join(r.Targets, ", "), dash(joinAddresses(r.Addresses)), dash(r.Problem)}
	})
