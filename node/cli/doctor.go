package cli

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"strconv"
	"strings"

	"github.com/urfave/cli/v2"

	"gatemesh/node"
	"gatemesh/node/api"
)

func doctorCommand() *cli.Command {
	return &cli.Command{
		Name: "doctor", Usage: "find problems and say how to fix them",
		Description: "It checks ports, reachability, clocks, multicast, forwarding, firewall and disk of the running gateway, or of this\n" +
			"machine if none runs. The exit status is 1 if a check fails.",
		Flags: []cli.Flag{
			&cli.StringFlag{Name: "data", Usage: "`DIR` data directory of a gateway that does not run", EnvVars: env("DATA")},
			jsonFlag,
		},
		Action: doctor,
	}
}

func doctor(c *cli.Context) error {
	if err := noArgs(c); err != nil {
		return err
	}
	var checks []api.Check
	err := ask(c, func(s *api.Client) (err error) {
		checks, err = api.Doctor.Call(c.Context, s, "", nil)
		return err
	})
	if errors.Is(err, api.ErrNotRunning) && c.String(socketFlag.Name) == "" {
		checks, err = checkOffline(c)
	}
	if err != nil {
		return err
	}
	return printChecks(c, checks, "follow the hints above and run it again")
}

// printChecks prints the checks. If a check fails, it returns an error with hint.
func printChecks(c *cli.Context, checks []api.Check, hint string) (err error) {
	if c.Bool("json") {
		err = printJSON(c.App.Writer, checks)
	} else {
		_, err = fmt.Fprint(c.App.Writer, checksText(checks))
	}
	return cmp.Or(err, failedChecks(checks, hint))
}

// failedChecks returns an error with the hint if a check fails.
func failedChecks(checks []api.Check, hint string) error {
	failed := 0
	for _, k := range checks {
		if k.Result == api.Fail {
			failed++
		}
	}
	if failed == 0 {
		return nil
	}
	return api.Hintf(hint, "%d of %d checks fail", failed, len(checks))
}

// checkOffline runs the checks without a running gateway, using the flags saved at its last start.
func checkOffline(c *cli.Context) ([]api.Check, error) {
	data, _, err := dataDir(c.String("data"))
	if err != nil {
		return nil, err
	}
	old, err := loadSavedFlags(data)
	if err != nil {
		return nil, err
	}
	value := func(name, def string) string {
		if v := os.Getenv("GATEMESH_" + strings.ToUpper(strings.ReplaceAll(name, "-", "_"))); v != "" {
			return v
		}
		if v, ok := old[name]; ok {
			return v
		}
		return def
	}
	open, _ := strconv.ParseBool(value("open-firewall", "false")) // `up` refuses anything else
	checks, err := node.CheckOffline(node.Config{
		OpenFirewall: open,
		Data:         data, Listen: value("listen", ""), Mesh: value("mesh", node.DefaultMesh),
		Dataplane: value("dataplane", node.DefaultDataplane), Log: slog.New(slog.DiscardHandler),
	})
	if err != nil {
		return nil, err
	}
	first := []api.Check{{
		Name: "gateway", Result: api.Warn, Text: "no gateway is running here",
		Hint: "start it with `" + self() + " up`",
	}}
	if hasRootGateway() {
		first = append(first, api.Check{
			Name: "gateway", Result: api.Warn, Text: "root has started a gateway, which this user cannot access", Hint: "run this with sudo",
		})
	}
	return append(first, checks...), nil
}

// checksText formats one line per check, and another for its hint.
func checksText(checks []api.Check) string {
	width := 0
	for _, k := range checks {
		width = max(width, len(k.Name))
	}
	var b strings.Builder
	for _, k := range checks {
		fmt.Fprintf(&b, "%-4s  %-*s  %s\n", k.Result, width, k.Name, k.Text)
		if k.Hint != "" && k.Result != api.OK {
			fmt.Fprintf(&b, "%-4s  %-*s  hint: %s\n", "", width, "", k.Hint)
		}
	}
	return b.String()
}
