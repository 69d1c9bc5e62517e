package cli

import (
	"fmt"
	"strings"

	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

func drainCommand() *cli.Command {
	return derive(api.DrainGateway, cli.Command{
		Name: "drain", Usage: "move a gateway's devices to the other gateways", ArgsUsage: "[GATEWAY]",
		Description: "For maintenance. The gateway serves no devices until --undo or a restart. No packets are lost. The command returns\n" +
			"when the other gateways have reached the devices; devices that cannot be moved yet are retried. Stopping\n" +
			"`gatemesh up` with Ctrl-C or SIGTERM drains it, too. GATEWAY is a name or an ID; the default is this gateway.",
	}, func(c *cli.Context, d *api.Drain) error {
		if c.NArg() == 1 && d.Gateway == "" {
			return usagef("GATEWAY is empty")
		}
		return nil
	}, printDrained)
}

func printDrained(o *output, d api.Drained) error {
	it, undo := "this gateway", "drain --undo"
	if name := o.Args().First(); name != "" {
		it, undo = "gateway "+name, undo+" "+quote(name)
	}
	if o.Bool("undo") {
		return o.printf("%s serves devices again\n", it)
	}
	err := o.printf("moved %d\nleft  %d\n", d.Moved, d.Left)
	fmt.Fprint(o.stdout, leftBehindText(d.LeftBehind))
	o.notef("%s takes no devices until a restart or `gatemesh %s`.\n", strings.ToUpper(it[:1])+it[1:], undo)
	if err != nil || d.Left == 0 {
		return err
	}
	return api.Hintf("they work while "+it+" runs; stopping it may cut them off", "%s left behind", count(d.Left, "device"))
}

// maxNames is the maximum number of devices listed per reason.
const maxNames = 20

func leftBehindText(all []api.LeftBehind) (text string) {
	for _, l := range all {
		names := strings.Join(l.Devices[:min(len(l.Devices), maxNames)], ", ")
		if more := max(0, len(l.Devices)-maxNames) + l.Unnamed; l.Unnamed > 0 {
			names += fmt.Sprintf(" and %d more", more)
		} else if more > 0 {
			names += fmt.Sprintf(" and %d more (--json names all)", more)
		}
		text += fmt.Sprintf("      %s: %s\n      hint: %s\n", names, l.Reason, l.Hint)
	}
	return text
}
