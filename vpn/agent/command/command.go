// Package command defines the client's command line, shared by `gatemesh connect` and the gatemesh-connect program.
package command

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"

	"github.com/urfave/cli/v2"

	"gatemesh/vpn/agent"
	"gatemesh/vpn/agent/host"
)

// UsageError is a mistake in the command line. The program exits with status 2.
type UsageError struct{ error }

func usagef(format string, args ...any) error { return &UsageError{fmt.Errorf(format, args...)} }

// defaultProxy is the default of --proxy. 1080 is the SOCKS port (RFC 1928).
const defaultProxy = "127.0.0.1:1080"

// keyVariable is the environment variable with an enrol key or file:PATH. It is used if there is no argument.
const keyVariable = "GATEMESH_ENROL_KEY"

// New returns the command `connect`. The client reports version to the cluster. Errors may be a [*UsageError] or an
// [*agent.Error].
func New(version string) *cli.Command {
	return withService(&cli.Command{
		Name:      "connect",
		Usage:     "connect this device to a cluster, and keep it connected",
		ArgsUsage: "[KEY|FILE]",
		Description: "KEY is an enrol key from `gatemesh enrol-key create`, with which the device adds itself. Give it as file:PATH or in\n" +
			"$" + keyVariable + ", since other users can read a command line. FILE is a device's file from `gatemesh device add`.\n" +
			"Either is needed at the first start only: from then on the client follows the cluster's gateways, routes, DNS and key.\n" +
			"As root or administrator it creates a network interface. Otherwise it offers a SOCKS5 and HTTP proxy on loopback.",
		Flags: []cli.Flag{
			stateFlag(),
			&cli.StringFlag{Name: "prefer", Usage: "`HOST:PORT` balancer or gateway to try first; saved for later starts; none clears it"},
			&cli.BoolFlag{Name: "replace", Usage: "use KEY or FILE even if the state directory belongs to another device"},
			&cli.BoolFlag{Name: "same-device", Usage: "keep the enrolled device although its hardware has changed; give it once"},
			&cli.StringFlag{Name: "interface", Usage: "`NAME` of the network interface", Value: host.DefaultName},
			&cli.StringFlag{Name: "proxy", Usage: "`[ADDRESS:]PORT` run the proxy there, instead of an interface", Value: defaultProxy},
			&cli.StringSliceFlag{
				Name: "forward", Aliases: []string{"L"},
				Usage: "`[ADDRESS:]PORT:HOST:PORT` forward a local TCP port through the tunnel, instead of an interface; repeatable",
			},
			&cli.BoolFlag{Name: "debug", Usage: "log more"},
		},
		Action: func(c *cli.Context) error { return connect(c, version) },
		Subcommands: []*cli.Command{{
			Name:   "status",
			Usage:  "check the connection; exit with status 1 unless it works",
			Flags:  []cli.Flag{stateFlag(), &cli.BoolFlag{Name: "json", Usage: "print JSON"}},
			Action: status,
		}},
	})
}

func stateFlag() cli.Flag {
	return &cli.StringFlag{
		Name: "state", Usage: "`DIR` holds the device's key and configuration", EnvVars: []string{"GATEMESH_CONNECT_STATE"},
		DefaultText: systemStateText + ", otherwise in the user's home",
	}
}

const stateName = "gatemesh-connect"

// stateDir returns the state directory. --state may come before or after `status`.
func stateDir(c *cli.Context) (string, error) {
	for _, level := range c.Lineage() {
		if dir := level.String("state"); dir != "" && dir != os.Getenv("GATEMESH_CONNECT_STATE") {
			return filepath.Abs(dir)
		}
	}
	if dir := c.String("state"); dir != "" {
		return filepath.Abs(dir)
	}
	dir, err := defaultState()
	if err != nil {
		return "", &agent.Error{Err: errors.New("this user has no home directory"), Hint: "specify a directory with --state"}
	}
	return dir, nil
}

// defaultState returns the system's state directory for root, and otherwise the user's (XDG base directory specification).
func defaultState() (string, error) {
	if dir, err := systemState(); dir != "" || err != nil {
		return dir, err
	}
	if dir := os.Getenv("XDG_STATE_HOME"); filepath.IsAbs(dir) {
		return filepath.Join(dir, stateName), nil
	}
	if runtime.GOOS == "windows" {
		dir, err := os.UserCacheDir() // %LocalAppData%: a roaming profile would copy the key to other machines
		return filepath.Join(dir, stateName), err
	}
	if runtime.GOOS == "darwin" {
		dir, err := os.UserConfigDir()
		return filepath.Join(dir, stateName), err
	}
	home, err := os.UserHomeDir()
	return filepath.Join(home, ".local", "state", stateName), err
}
