package cli

import (
	"context"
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
			{
				Name: "create", Usage: "print a key for `gatemesh connect`", Action: enrolKeyCreate,
				Description: "Devices enrol with it at any gateway, over TCP, and are named by their host names. The key is shown only once.",
				Flags: []cli.Flag{
					&cli.StringFlag{Name: "name", Usage: "`NAME` of the key", DefaultText: "made of its id"},
					&cli.StringSliceFlag{Name: "tag", Usage: "`TAG` of the devices; may be repeated"},
					&cli.IntFlag{Name: "uses", Usage: "`N` number of devices that may enrol", Value: 1},
					&cli.StringFlag{Name: "expires", Usage: "`WHEN` the key ends, such as 12h, 90d or 2030-12-31; its devices stay", DefaultText: "30d"},
					&cli.BoolFlag{Name: "approve", Usage: "each device waits for `gatemesh device approve`"},
					&cli.BoolFlag{Name: "ephemeral", Usage: "each device is removed 30 minutes after its last session"},
					&cli.StringSliceFlag{Name: "address", Usage: "`HOST:PORT` another TCP address to enrol at, such as a balancer; may be repeated"},
					jsonFlag,
				},
			},
			{Name: "list", Aliases: []string{"ls"}, Usage: "list enrol keys", Flags: []cli.Flag{jsonFlag}, Action: enrolKeyList},
			{
				Name: "revoke", Aliases: removeAliases, Usage: "revoke an enrol key", ArgsUsage: "NAME", Action: withRef(func(s *api.Client, ctx context.Context, ref string) error {
					return api.RevokeEnrolKey.Do(ctx, s, ref, nil)
				}),
				Description: "NAME may also be the beginning of its id. Devices that have enrolled with it stay.",
			},
		},
	}
}

func enrolKeyCreate(c *cli.Context) error {
	if err := noArgs(c); err != nil {
		return err
	}
	want := api.NewEnrolKey{
		Name: c.String("name"), Uses: c.Int("uses"), Tags: c.StringSlice("tag"), Approve: c.Bool("approve"),
		Ephemeral: c.Bool("ephemeral"), Addresses: c.StringSlice("address"),
	}
	if want.Uses < 1 {
		return usagef("invalid --uses %d; use 1 or more", want.Uses)
	}
	if c.IsSet("expires") {
		now := time.Now().Truncate(time.Second)
		text, _ := parseExpiry(c.String("expires"), now) // empty after an error, and for "never"
		at, err := time.Parse(time.RFC3339, text)
		if err != nil {
			return usagef("invalid --expires; use a time in the future, such as 12h, 90d or 2030-12-31")
		}
		want.TTL = max(1, int(min(at.Sub(now), 20*365*day)/time.Second))
	}
	return ask(c, func(s *api.Client) error {
		k, err := api.CreateEnrolKey.Call(c.Context, s, "", want)
		if err != nil {
			return err
		}
		warnOfAddress(c, s)
		if c.Bool("json") {
			return printJSON(c.App.Writer, k)
		}
		devices := "1 device"
		if k.Uses > 1 {
			devices = fmt.Sprint(k.Uses, " devices")
		}
		fmt.Fprintf(c.App.ErrWriter, "Enrol key %s for %s, valid until %s. It is shown only now:\n\n", k.Name, devices, localTime(k.Expires))
		if _, err := fmt.Fprintln(c.App.Writer, k.Secret); err != nil {
			return err
		}
		fmt.Fprintf(c.App.ErrWriter, "\nSave it in a file on the device, and run `gatemesh connect file:PATH` there.\n"+
			"The device must reach one of these over TCP: %s\n", strings.Join(k.Addresses, ", "))
		return nil
	})
}

func enrolKeyList(c *cli.Context) error {
	head := table.Row{"name", "id", "state", "used", "expires", "tags", "options", "created by"}
	return printList(c, func(s *api.Client, ctx context.Context) ([]api.EnrolKey, error) {
		return api.ListEnrolKeys.Call(ctx, s, "", nil)
	}, head, func(k api.EnrolKey) table.Row {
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
}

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
