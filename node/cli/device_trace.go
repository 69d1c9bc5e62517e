package cli

import (
	"errors"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

func deviceTraceCommand() *cli.Command {
	return derive(api.TraceDevice, cli.Command{
		Name: "trace", Usage: "find out why a device cannot reach a destination", ArgsUsage: "NAME HOST[:PORT]",
		Description: "It checks the device, its login, its file, DNS, the rules and the exit, and sends a probe in the device's name.\n" +
			"HOST is a host name, a device or an address. PORT is 443 for TCP, udp/53 or icmp (the default).\n" +
			"The exit status is 1 if a step fails.",
	}, nil, printTrace)
}

func printTrace(o *output, t api.Trace) error {
	err := o.printf("%s", checksText(t.Steps))
	if err == nil && len(t.Denied) > 0 {
		var rows []table.Row
		for _, d := range t.Denied {
			rows = append(rows, table.Row{ago(&d.Last, time.Now()), d.From, d.To, d.Packets, d.Why})
		}
		header := table.Row{"denied", "from", "to", "packets", "why"}
		err = o.printf("\n%s\n", renderTable(header, rows, len(header)))
	}
	switch {
	case err != nil:
		return err
	case t.Result == api.Fail:
		return errors.New(t.Summary)
	}
	return o.printf("\n%s\n", t.Summary)
}
