package cli

import (
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

func keyRetireCommand() *cli.Command {
	return derive(api.RetireKey, cli.Command{
		Name: "retire", Usage: "stop accepting the old WireGuard keys, or one of them", ArgsUsage: "wireguard|ID",
		Description: "Devices that use a retired key are disconnected, and cannot connect until they have a new configuration. This cannot\n" +
			"be undone, so it is refused while a device needs the key or a gateway is offline.",
	}, nil, func(o *output, keys []api.Key) error {
		for _, k := range keys {
			fmt.Fprintf(o.stdout, "retired WireGuard key %.12s\n", k.ID)
		}
		return printFilesToRenew(o.stdout, "These devices had a file with a retired key.", api.DevicesOf(keys))
	})
}

// printWireGuardStatus describes the progress of a rotation of the WireGuard key.
func printWireGuardStatus(w io.Writer, keys []api.Key) error {
	if len(keys) == 0 { // the sides of a partition have retired each other's keys
		return nil
	}
	state, devices := "one key", api.DevicesOf(keys)
	if old := count(len(keys)-1, "old key"); len(devices) > 0 {
		state = fmt.Sprintf("%s, needed by %s; when none is left, `gatemesh key retire wireguard`", old, count(len(devices), "device"))
	} else if len(keys) > 1 {
		state = old + ", needed by no device; finish with `gatemesh key retire wireguard`"
	}
	if _, err := fmt.Fprintf(w, "%-10s %s\n", api.KeyWireGuard, state); err != nil {
		return err
	}
	return printFilesToRenew(w, "These devices have not connected with the new key yet.", devices)
}

// printFilesToRenew lists the devices that need a new configuration, if there are any.
func printFilesToRenew(w io.Writer, why string, devices []string) error {
	const most, perLine = 100, 6
	if len(devices) == 0 {
		return nil
	}
	var lines []string
	for some := range slices.Chunk(devices[:min(len(devices), most)], perLine) {
		lines = append(lines, strings.Join(some, ", "))
	}
	names := strings.Join(lines, ",\n  ")
	if len(devices) > most {
		names += fmt.Sprintf(" and %d more, which `gatemesh device list` marks", len(devices)-most)
	}
	_, err := fmt.Fprintf(w, "\n%s\nRenew each file with `gatemesh device file NAME --update FILE`, and load it on the device:\n  %s\n",
		why, names)
	return err
}
