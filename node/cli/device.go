package cli

import (
	"context"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

func deviceCommand() *cli.Command {
	const ref = "NAME"
	return &cli.Command{
		Name:        "device",
		Usage:       "add devices, and see where they are connected",
		Description: "NAME may also be a device's public key, or the beginning of one.",
		Subcommands: []*cli.Command{
			{
				Name: "add", Usage: "add a device and print its WireGuard configuration", ArgsUsage: ref,
				Flags: fileFlags(publicKeyFlag), Action: deviceAdd,
			},
			{Name: "list", Aliases: []string{"ls"}, Usage: "list devices", Flags: listFlags(), Action: deviceList},
			{Name: "show", Usage: "show a device, how it is reached, and what a failure would do to it", ArgsUsage: ref, Flags: []cli.Flag{jsonFlag}, Action: deviceShow},
			deviceFileCommand(),
			{Name: "rename", Usage: "rename a device", ArgsUsage: "NAME NEWNAME", Action: deviceRename},
			{Name: "disable", Usage: "disconnect a device and refuse it until it is enabled", ArgsUsage: ref, Action: deviceEnable(false)},
			{Name: "enable", Usage: "let a disabled device connect again", ArgsUsage: ref, Action: deviceEnable(true)},
			{
				Name: "rekey", Usage: "replace a device's key and print its new configuration", ArgsUsage: ref,
				Flags: fileFlags(publicKeyFlag), Action: deviceRekey,
			},
			{
				Name: "reset-clock", Usage: "let a device whose clock went back connect again", ArgsUsage: ref,
				Action: deviceChange(api.DeviceChange{ResetClock: true}),
			},
			{Name: "remove", Aliases: removeAliases, Usage: "remove a device", ArgsUsage: ref, Action: deviceRemove},
		},
	}
}

var removeAliases = []string{"rm", "delete"}

func deviceAdd(c *cli.Context) error {
	name, err := oneArg(c)
	if err != nil {
		return err
	}
	return printWithNewKey(c, func(s api.Service, public string, o api.FileOptions) (api.Enrolment, error) {
		return s.AddDevice(c.Context, api.NewDevice{Name: name, PublicKey: public, File: o})
	})
}

func deviceRekey(c *cli.Context) error {
	ref, err := oneArg(c)
	if err != nil {
		return err
	}
	return printWithNewKey(c, func(s api.Service, public string, o api.FileOptions) (api.Enrolment, error) {
		return s.RekeyDevice(c.Context, ref, api.NewKey{PublicKey: public, File: o})
	})
}

func deviceList(c *cli.Context) error {
	if err := noArgs(c); err != nil {
		return err
	}
	get := func(ctx context.Context, s api.Service) ([]api.Device, error) { return s.ListDevices(ctx) }
	return list(c, get, func(w io.Writer, devices []api.Device) error {
		now := time.Now()
		rows := make([]table.Row, 0, len(devices))
		for _, d := range devices {
			state := dash(d.Gateway)
			if !d.Enabled {
				state = "disabled"
			}
			rows = append(rows, table.Row{
				d.Name, dash(firstOf(d.Addresses)), state + deviceMarks(d), dash(d.Endpoint), ago(d.LastHandshake, now),
				bytesText(d.RxBytes), bytesText(d.TxBytes), d.ID,
			})
		}
		err := printTable(w, table.Row{"name", "address", "gateway", "endpoint", "handshake", "received", "sent", "id"}, rows)
		if slices.ContainsFunc(devices, needsFile) && !c.IsSet(watchName) {
			fmt.Fprintln(c.App.ErrWriter, "hint: renew marked files with `gatemesh device file NAME --update FILE`, and load them on the devices")
		}
		return err
	})
}

func needsFile(d api.Device) bool {
	return slices.ContainsFunc(d.Problems, func(p string) bool { return slices.Contains(api.FileProblems, p) })
}

func firstOf(s []string) string {
	if len(s) == 0 {
		return ""
	}
	return s[0]
}

func deviceRemove(c *cli.Context) error {
	ref, err := oneArg(c)
	if err != nil {
		return err
	}
	return ask(c, func(s api.Service) error { return s.RemoveDevice(c.Context, ref) })
}

func deviceEnable(on bool) cli.ActionFunc { return deviceChange(api.DeviceChange{Enabled: &on}) }

func deviceChange(change api.DeviceChange) cli.ActionFunc {
	return func(c *cli.Context) error {
		ref, err := oneArg(c)
		if err != nil {
			return err
		}
		return ask(c, func(s api.Service) error {
			_, err := s.ChangeDevice(c.Context, ref, change)
			return err
		})
	}
}

func deviceRename(c *cli.Context) error {
	args, err := arguments(c)
	if err != nil {
		return err
	}
	return ask(c, func(s api.Service) error {
		_, err := s.ChangeDevice(c.Context, args[0], api.DeviceChange{Name: &args[1]})
		return err
	})
}
