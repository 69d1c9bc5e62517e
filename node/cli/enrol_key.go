package cli

import (
	"fmt"
	"strings"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

func enrolKeyCommand() *cli.Command {
	return &cli.Command{
		Name: "enrol-key", Usage: "create and revoke keys with which devices add themselves",
		Subcommands: []*cli.Command{
			derive(api.CreateEnrolKey, cli.Command{
				Name: "create", Usage: "print a key for `gatemesh connect`",
				Description: "Devices enrol with it at any gateway, over TCP, and are named by their host names. The key is shown only once.",
				Flags: []cli.Flag{
					&cli.StringFlag{Name: "expires", Usage: "`WHEN` the key expires, such as 12h, 90d or 2030-12-31; enrolled devices are not affected", DefaultText: "30d"},
				},
			}, readEnrolKeyExpiry, printEnrolKey),
			derive(api.ListEnrolKeys, cli.Command{Name: "list", Usage: "list enrol keys"}, nil, enrolKeyTable),
			derive(api.RevokeEnrolKey, cli.Command{
				Name: "revoke", Aliases: removeAliases, Usage: "revoke an enrol key", ArgsUsage: "NAME",
				Description: "NAME may also be a prefix of the key's id. Devices that have enrolled with the key are not affected.",
			}, nil, nil),
		},
	}
}

func readEnrolKeyExpiry(c *cli.Context, want *api.NewEnrolKey) error {
	if !c.IsSet("expires") {
		return nil
	}
	now := time.Now().Truncate(time.Second)
	text, _ := parseExpiry(c.String("expires"), now) // empty after an error, and for "never"
	at, err := time.Parse(time.RFC3339, text)
	if err != nil {
		return usagef("invalid --expires; use a time in the future, such as 12h, 90d or 2030-12-31")
	}
	want.TTL = max(1, int(min(at.Sub(now), 20*365*day)/time.Second))
	return nil
}

func printEnrolKey(o *output, k api.MintedEnrolKey) error {
	warnOfAddress(o.Context, o.client)
	o.notef("Enrol key %s for %s, valid until %s. It is shown only now:\n\n", k.Name, count(k.Uses, "device"), localTime(k.Expires))
	if err := o.printf("%s\n", k.Secret); err != nil {
		return err
	}
	o.notef("\nSave it in a file on the device, and run `gatemesh connect file:PATH` there.\n"+
		"The device must reach one of these over TCP: %s\n", strings.Join(k.Addresses, ", "))
	return nil
}

var enrolKeyTable = asTable(table.Row{"name", "id", "state", "used", "expires", "tags", "options", "created by"},
	func(k api.EnrolKey) table.Row {
		var options []string
		if k.Approve {
			options = append(options, "approve")
		}
		if k.Ephemeral {
			options = append(options, "ephemeral")
		}
		return table.Row{
			k.Name, k.ID[:8], k.State, fmt.Sprintf("%d/%d", k.Spent, k.Uses), localTime(k.Expires), dash(strings.Join(k.Tags, ",")),
			dash(strings.Join(options, ",")), k.CreatedBy,
		}
	})

// enrolmentText describes how a device has added itself.
func enrolmentText(d api.Device) string {
	text := fmt.Sprintf("with the key %.8s", d.Enrolment.Key)
	if d.Enrolment.Ephemeral {
		text += "; ephemeral"
	}
	if d.Enrolment.Pending {
		text += fmt.Sprintf("; awaits `gatemesh device approve %s`", d.Name)
	}
	return text
}

// deviceApprove enables a device only if it awaits approval, so that it cannot undo a `device disable` by mistake.
func deviceApprove(c *cli.Context) error {
	ref, err := oneArg(c)
	if err != nil {
		return err
	}
	return ask(c, func(s *api.Client) error {
		d, err := api.ShowDevice.Call(c.Context, s, ref, nil)
		switch {
		case err != nil || d.Enabled:
			return err
		case d.Enrolment == nil || !d.Enrolment.Pending:
			return api.Hintf("`gatemesh device enable` lets it connect again", "%s does not await approval: it is disabled", d.Name)
		}
		_, err = api.ChangeDevice.Call(c.Context, s, d.ID, api.DeviceChange{Enabled: new(true)})
		return err
	})
}
