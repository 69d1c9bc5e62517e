package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/urfave/cli/v2"

	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/cli/importer"
)

const importName = "import"

// importFlags returns the flags that `gatemesh import` and `gatemesh up --import` share. prefix begins each help text.
func importFlags(prefix string) (all []cli.Flag) {
	variable := func(name string) []string {
		return env("IMPORT_" + strings.ToUpper(strings.ReplaceAll(name, "-", "_")))
	}
	all = []cli.Flag{
		&cli.BoolFlag{Name: "dry-run", Usage: prefix + "show what the import would do, and change nothing", EnvVars: variable("dry-run")},
		&cli.BoolFlag{Name: yesFlag.Name, Usage: prefix + yesFlag.Usage, EnvVars: variable(yesFlag.Name)},
	}
	for _, f := range [][3]string{
		{"running", "FILE", "output of `wg showconf`; the gateway initiates handshakes with its clients at once"},
		{"interface", "NAME", "interface to import, if there are several"},
		{"address", "ADDR/BITS,…", "the server's tunnel address, if its files lack it"},
		{"port", "PORT", "the server's port, overriding its files"},
		{"private-key-file", "FILE", "the server's key, if its files lack it"},
		{"passphrase-file", "FILE", "passphrase of an encrypted database"},
	} {
		all = append(all, &cli.StringFlag{Name: f[0], Usage: "`" + f[1] + "` " + prefix + f[2], EnvVars: variable(f[0])})
	}
	return all
}

func importCommand() *cli.Command {
	return &cli.Command{
		Name: importName, Usage: "import an existing WireGuard server; its clients need no changes", ArgsUsage: "PATH",
		Description: "PATH is the server's configuration file or directory, such as /etc/wireguard. The cluster must have no devices. It gets\n" +
			"the server's key, port, networks and peers. A dry run needs no gateway, and the server may still run.\n" +
			"`gatemesh up --import PATH` starts a gateway and imports in one step.",
		Flags: append(importFlags(""), jsonFlag), Action: importRunning,
	}
}

// importRequest holds a parsed server configuration and the import options.
type importRequest struct {
	importer.Result
	dryRun, yes bool
}

// readImport reads a server's configuration. Missing secrets are an error, except in a dry run.
func readImport(given upSettings, path string) (q importRequest, err error) {
	for flag, into := range map[string]*bool{"dry-run": &q.dryRun, yesFlag.Name: &q.yes} {
		if *into, err = strconv.ParseBool(cmp.Or(given.forThisStart(flag), "false")); err != nil {
			return q, usagef("%s is true or false", flag)
		}
	}
	opts, err := importOptions(given)
	if err != nil {
		return q, err
	}
	if q.Result, err = importer.Read(path, opts); err == nil && len(q.Missing) > 0 && !q.dryRun {
		err = q.Missing[0].Err
	}
	return q, err
}

func importOptions(given upSettings) (opts importer.Options, err error) {
	opts = importer.Options{Interface: given.forThisStart("interface"), Running: given.forThisStart("running"), Stdin: given.c.App.Reader}
	if s := given.forThisStart("port"); s != "" {
		port, err := strconv.ParseUint(s, 10, 16)
		if err != nil || port == 0 {
			return opts, usagef("--port %.20q is not a number from 1 to 65535", s)
		}
		opts.Port = uint16(port)
	}
	for s := range strings.FieldsFuncSeq(given.forThisStart("address"), func(r rune) bool { return r == ',' || r == ' ' }) {
		p, err := netip.ParsePrefix(s)
		if err != nil {
			return opts, usagef("--address takes addresses with their networks, such as 10.8.0.1/24,fd08::1/64")
		}
		opts.Addresses = append(opts.Addresses, p)
	}
	for what, into := range map[string]*string{"private key": &opts.PrivateKey, "passphrase": &opts.Passphrase} {
		flag := strings.ReplaceAll(what, " ", "-") + "-file"
		if path := given.forThisStart(flag); path != "" {
			*into, err = secret{what: what}.read(given.c, path)
		}
		if unread := new(fs.PathError); errors.As(err, &unread) { // the path may be the secret itself
			err = api.Hintf("name a file that holds the "+what, "--%s: %w", flag, unread.Err)
		}
		if err != nil {
			return opts, err
		}
	}
	return opts, nil
}

// present prints the import plan and asks for confirmation. The user can stop a server that is still running before answering.
func (q *importRequest) present(c *cli.Context, plan api.ImportPlan) error {
	if o := plan.Obstacle; o != nil && !q.dryRun && (q.yes || o.Code != api.Unavailable) {
		return o
	}
	report := newImportReport(q.Result, plan)
	var err error
	if c.Bool(jsonFlag.Name) {
		err = printJSON(c.App.Writer, report)
	} else {
		err = report.print(c.App.Writer, q.dryRun || !q.yes)
	}
	if err != nil || q.dryRun || q.yes {
		return err
	}
	return confirm(c, "Import this server? It must be stopped by now.", "--yes")
}

// importRunning implements `gatemesh import`.
func importRunning(c *cli.Context) error {
	path, err := oneArg(c)
	if err != nil {
		return err
	}
	q, err := readImport(upSettings{c: c}, path)
	if err != nil {
		return err
	}
	return ask(c, func(s *api.Client) error {
		plan, err := api.ImportServer.Call(c.Context, s, "", api.Import{Server: q.Server.WithoutSecrets(), DryRun: true})
		switch stopped := errors.Is(err, api.ErrNotRunning); {
		case stopped && q.dryRun:
			return q.dryRunAlone(c, node.Config{Data: "."}, path)
		case stopped:
			return api.Hintf("`"+self()+" up --import "+quote(path)+"` starts one and imports", "%w", api.ErrNotRunning)
		case err != nil:
			return err
		}
		if err := q.present(c, plan); err != nil {
			return err
		}
		if q.dryRun {
			fmt.Fprintln(c.App.ErrWriter, "Nothing was changed. To import, stop the server and give --yes in place of --dry-run.")
			return nil
		}
		if _, err := api.ImportServer.Call(c.Context, s, "", api.Import{Server: q.Server}); err != nil {
			return err
		}
		fmt.Fprintf(c.App.ErrWriter, "Imported %s.\n", count(len(q.Server.Peers), "device"))
		return awaitRestart(c.Context, s)
	})
}

// dryRunAlone performs a dry run without a running gateway, assuming a gateway configured as cfg.
func (q *importRequest) dryRunAlone(c *cli.Context, cfg node.Config, path string) error {
	plan, err := node.PlanImport(cfg, q.Server)
	if err == nil {
		err = q.present(c, plan)
	}
	if err == nil {
		fmt.Fprintf(c.App.ErrWriter, "Nothing was changed. To import, stop the server and run, with the flags that you gave here:\n\n"+
			"    %s up --import %s --yes\n\n", self(), quote(path))
	}
	return err
}

// awaitRestart returns when the gateway runs with the server's port and MTU.
func awaitRestart(ctx context.Context, s *api.Client) error {
	const limit = 30 * time.Second
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	for {
		st, err := api.ShowStatus.Call(ctx, s, "", nil)
		if err == nil && st.State != "starting" && !slices.ContainsFunc(st.Problems, func(c api.Check) bool { return c.Name == api.RestartCheck }) {
			return nil
		}
		select {
		case <-ctx.Done():
			return api.Hintf("see its log and `gatemesh status`", "the gateway has not come back with the server's port and MTU")
		case <-time.After(50 * time.Millisecond):
		}
	}
}

// importAtStart sets cfg.Import if `gatemesh up` is to import. start is false after a dry run.
func importAtStart(given upSettings, cfg *node.Config) (start bool, err error) {
	path := given.forThisStart(importName)
	if err := checkImportFlags(given, path != ""); err != nil || path == "" {
		return true, err
	}
	source, err := filepath.Abs(path)
	if err != nil {
		return false, err
	}
	if dryRun, _ := strconv.ParseBool(given.forThisStart("dry-run")); given.saved[importName] == source && !dryRun {
		cfg.Log.Info("ignoring --import: it is for the first start only") // the files may be gone by now
		return true, nil
	}
	q, err := readImport(given, path)
	if err != nil {
		return false, err
	}
	if given.forThisStart("listen") == "" { // a saved port may be from a test run alongside the server
		delete(given.saved, "listen")
		cfg.Listen = ""
	}
	if q.dryRun {
		return false, q.dryRunAlone(given.c, *cfg, path)
	}
	plan, err := node.PlanImport(*cfg, q.Server)
	if err != nil {
		return false, err
	}
	if plan.Capacity > 0 && cfg.Capacity == node.DefaultCapacity {
		cfg.Capacity, given.saved["capacity"] = plan.Capacity, strconv.Itoa(plan.Capacity)
	}
	cfg.Import, given.saved[importName] = &q.Server, source
	return true, q.present(given.c, plan)
}

// checkImportFlags refuses flags of `gatemesh up` that need --import, or contradict it.
func checkImportFlags(given upSettings, importing bool) error {
	if importing {
		for _, flag := range []string{"join", "pool"} {
			if given.forThisStart(flag) != "" {
				return usagef("--import makes the server a new cluster; it cannot be used with --%s", flag)
			}
		}
		return nil
	}
	for _, f := range importFlags("") {
		if name := f.Names()[0]; given.forThisStart(name) != "" {
			return usagef("--%s needs --import", name)
		}
	}
	return nil
}
