package cli

import (
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/jedib0t/go-pretty/v6/text"
	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
	"gatemesh/node/api/wgquick"
)

func deviceCommand() *cli.Command {
	const ref = "NAME"
	return &cli.Command{
		Name:        "device",
		Usage:       "add devices, and see where they are connected",
		Description: "NAME may also be a device's public key, or a prefix of it.",
		Subcommands: append([]*cli.Command{
			deviceAddCommand(),
			derive(api.ListDevices, cli.Command{
				Name: "list", Usage: "list devices", ArgsUsage: "[WORD...]",
				Description: "Each WORD must be in a device's name, note, owner, tags, addresses or networks, or be a prefix of its key.\n" +
					"tag:branch matches exactly that tag.",
				Flags: []cli.Flag{
					&cli.StringFlag{Name: "state", Usage: "`STATE` only devices in this state: " + strings.Join(api.DeviceStates, ", ")},
					&cli.StringFlag{Name: "gateway", Usage: "`NAME` only devices that this gateway serves"},
					&cli.StringFlag{Name: "sort", Usage: "`FIELD` sort by this field, or -FIELD for descending order: " + strings.Join(api.DeviceSorts, ", ")},
					&cli.IntFlag{Name: "limit", Usage: "`N` list at most N devices"},
				},
			}, readDeviceQuery, printDeviceList),
			derive(api.ShowDevice, cli.Command{Name: "show", Usage: "show a device, how it is reached, and what a failure would do to it", ArgsUsage: ref}, nil,
				func(o *output, d api.Device) error { return o.printf("%s", deviceText(d, time.Now())) }),
			deviceSetCommand(),
			deviceFileCommand(),
			derive(api.ChangeDevice, cli.Command{Name: "rename", Usage: "rename a device", ArgsUsage: "NAME NEWNAME"},
				func(c *cli.Context, ch *api.DeviceChange) error { ch.Name = new(c.Args().Get(1)); return nil }, nil),
			derive(api.ChangeDevice, cli.Command{Name: "disable", Usage: "disconnect a device and refuse it until it is enabled", ArgsUsage: ref},
				always(api.DeviceChange{Enabled: new(false)}), nil),
			derive(api.ChangeDevice, cli.Command{Name: "enable", Usage: "let a disabled device connect again", ArgsUsage: ref},
				always(api.DeviceChange{Enabled: new(true)}), warnOfExpiry),
			{
				Name: "approve", Usage: "approve a device that has enrolled, so that it can connect", ArgsUsage: ref, Action: deviceApprove,
				Description: "`gatemesh device list --state pending` lists the devices that await approval. `gatemesh device remove` rejects one.",
			},
			{
				Name: "rekey", Usage: "replace a device's key and preshared key, and print its new configuration", ArgsUsage: ref,
				Flags: fileFlags(publicKeyFlag, noPresharedFlag), Action: deviceRekey,
			},
			derive(api.ChangeDevice, cli.Command{
				Name: "reset-clock", Usage: "let a device whose clock went back connect again", ArgsUsage: ref,
			}, always(api.DeviceChange{ResetClock: true}), warnOfExpiry),
			derive(api.RemoveDevice, cli.Command{
				Name: "remove", Aliases: removeAliases, Usage: "remove a device", ArgsUsage: ref,
				Description: "`gatemesh device restore NAME` undoes the removal within 10 minutes.",
			}, nil, nil),
			derive(api.RestoreDevice, cli.Command{
				Name: "restore", Usage: "undo the removal of a device; its configuration works again", ArgsUsage: ref,
				Description: "This works for 10 minutes at the gateway that removed the device, unless it has restarted. NAME may be the full public key.",
			}, nil, nil),
		}, invitationCommands()...),
	}
}

var removeAliases = []string{"rm", "delete"}

func deviceRekey(c *cli.Context) error {
	ref, err := oneArg(c)
	if err != nil {
		return err
	}
	options, err := parseFileOptions(c)
	if err != nil {
		return err
	}
	file, public, err := keyOfDevice(c)
	if err != nil {
		return err
	}
	return ask(c, func(s *api.Client) error {
		e, err := api.RekeyDevice.Call(c.Context, s, ref, api.NewKey{PublicKey: public, File: options, NoPresharedKey: c.Bool(noPresharedFlag.Name)})
		if err != nil {
			return err
		}
		warnOfAddress(c, s, e.Endpoint)
		if err := printFile(c, e.Device.Name, wgquick.Text(e, file)); err != nil {
			return api.Hintf("the old key is replaced and the new file is lost: repeat the command", "%w", err)
		}
		return nil
	})
}

func readDeviceQuery(c *cli.Context, q *api.DeviceQuery) error {
	q.Page = api.Page{Search: strings.Join(c.Args().Slice(), " "), Sort: c.String("sort"), Limit: c.Int("limit")}
	q.State, q.Gateway = c.String("state"), c.String("gateway")
	return nil
}

func printDeviceList(o *output, devices []api.Device) error {
	if o.json != nil { // skip the table, which is slow for thousands of devices
		return nil
	}
	err := printDevices(o.stdout, devices, time.Now())
	if slices.ContainsFunc(devices, needsFile) {
		o.notef("hint: renew marked files with `gatemesh device file NAME --update FILE`, and load them on the devices\n")
	}
	return err
}

// printDevices prints the device table. The tags, networks, expiry and note columns appear only if some device has a value.
func printDevices(w io.Writer, devices []api.Device, now time.Time) error {
	const maxNote = 32 // columns
	var tagged, branches, expiries, notes bool
	for i := range devices {
		d := &devices[i]
		tagged, branches = tagged || len(d.Tags) > 0, branches || len(d.Networks) > 0
		expiries, notes = expiries || d.Expires != nil, notes || valueOf(d.Note) != ""
	}
	endRow := func(r table.Row, tags, networks, expires, note, id string) table.Row {
		if tagged {
			r = append(r, tags)
		}
		if branches {
			r = append(r, networks)
		}
		if expiries {
			r = append(r, expires)
		}
		if notes {
			r = append(r, note)
		}
		return append(r, id)
	}
	header := table.Row{"name", "address", "gateway", "endpoint", "handshake", "received", "sent"}
	header = endRow(header, "tags", "networks", "expires", "note", "id")
	rows := make([]table.Row, 0, len(devices))
	for _, d := range devices {
		state := dash(d.Gateway)
		if d.Enrolment != nil && d.Enrolment.Pending {
			state = "pending"
		} else if !d.Enabled {
			state = "disabled"
		} else if d.Expired {
			state = "expired"
		}
		row := table.Row{
			d.Name, dash(firstOf(d.Addresses)), state + deviceMarks(d), dash(d.Endpoint), ago(d.LastHandshake, now),
			bytesText(d.RxBytes), bytesText(d.TxBytes),
		}
		rows = append(rows, endRow(row, dash(strings.Join(d.Tags, ",")), dash(text.Snip(api.JoinNetworks(d.Networks), maxNote, "…")),
			expiryText(d), dash(text.Snip(valueOf(d.Note), maxNote, "…")), d.ID))
	}
	return printTable(w, header, rows)
}

func needsFile(d api.Device) bool {
	if d.Client != nil { // our client fetches the current key on connecting, unless its key is retired
		return slices.Contains(d.Problems, api.FileRetiredKey)
	}
	return slices.ContainsFunc(d.Problems, func(p string) bool { return slices.Contains(api.FileProblems, p) })
}

func firstOf(s []string) string {
	if len(s) == 0 {
		return ""
	}
	return s[0]
}

func warnOfExpiry(o *output, d api.Device) error {
	if d.Enabled && d.Expired {
		fmt.Fprintf(o.App.ErrWriter, "warning: %s has expired, and is still refused\n%s\n", d.Name, renewalHint(d))
	}
	return nil
}
