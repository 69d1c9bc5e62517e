package cli

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/urfave/cli/v2"
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"

	"gatemesh/node/api"
	"gatemesh/node/api/wgquick"
)

// maxNamesFile bounds a list of names, in bytes.
const maxNamesFile = 16 << 20

var namesFlag = &cli.StringFlag{Name: "file", Usage: "`FILE` read names from this file, one per line; # begins a comment; - is standard input"}

func deviceAddCommand() *cli.Command {
	own := []cli.Flag{
		namesFlag, tagFlag, networksFlag,
		&cli.StringFlag{Name: "out", Value: "devices", Usage: "`DIR` directory in which to write NAME.conf for each device"},
		&cli.BoolFlag{Name: "resume", Usage: "finish an interrupted run whose files are already in --out"},
	}
	return &cli.Command{
		Name: "add", Usage: "add one or more devices and generate their WireGuard configurations", ArgsUsage: "NAME...",
		Description: "A single device's configuration is printed. With several names, --file or --out, files are written to a directory.\n" +
			"No file is overwritten, and if one name is refused, no device is added.\n" + expiresHelp,
		Flags: slices.Concat(own, detailFlags("add"), fileFlags(publicKeyFlag, noPresharedFlag), []cli.Flag{jsonFlag}), Action: deviceAdd,
	}
}

// addedDevice is what `device add --json` lists.
type addedDevice struct {
	Name      string   `json:"name"`
	ID        string   `json:"id"`
	Addresses []string `json:"addresses"`
	File      string   `json:"file,omitempty"`   // path of its configuration
	Config    string   `json:"config,omitempty"` // the configuration itself, if no file was written
}

func deviceAdd(c *cli.Context) (err error) {
	dir := batchDir(c.String("out"))
	if dir == "" {
		return usagef("--out needs a directory")
	}
	if c.Bool("resume") {
		return resumeBatch(c, dir)
	}
	b := api.DeviceBatch{NoPresharedKeys: c.Bool(noPresharedFlag.Name)}
	if b.Devices, err = namedDevices(c); err != nil {
		return err
	}
	if b.Details, err = parseDetails(c); err != nil {
		return err
	}
	if c.IsSet("tag") {
		b.Tags = c.StringSlice("tag")
	}
	if b.File, err = parseFileOptions(c); err != nil {
		return err
	}
	networks, err := parseNetworks(c, len(b.Devices))
	switch {
	case err != nil:
		return err
	case c.Bool("qr") && c.Bool("json"):
		return usagef("--qr cannot be used with --json")
	case c.NArg() == 1 && !c.IsSet("file") && !c.IsSet("out"):
		err = addOne(c, api.NewDevice{Name: b.Devices[0].Name, Details: b.Details, Networks: networks, File: b.File})
	case c.Bool("qr") || c.IsSet("public-key") || networks != nil:
		return usagef("--networks, --qr and --public-key are for one device, without --file and --out")
	default:
		err = ask(c, func(s *api.Client) error { return addBatch(c, s, b, dir) })
	}
	if err == nil {
		printExpiry(c, b.Details)
	}
	return err
}

// addOne adds a device and prints its configuration. If printing fails, it removes the device again.
func addOne(c *cli.Context, d api.NewDevice) error {
	file, public, err := keyOfDevice(c)
	if err != nil {
		return err
	}
	d.PublicKey, d.NoPresharedKey = public, c.Bool(noPresharedFlag.Name)
	signal.Ignore(syscall.SIGPIPE)
	return ask(c, func(s *api.Client) error {
		e, err := api.AddDevice.Call(c.Context, s, "", d)
		added := err == nil
		if added && c.Bool("json") {
			err = printJSON(c.App.Writer, []addedDevice{{Name: d.Name, ID: public, Addresses: e.Device.Addresses, Config: wgquick.Text(e, file)}})
		} else if added {
			warnOfAddress(c, s, e.Endpoint)
			err = printFile(c, d.Name, wgquick.Text(e, file))
		}
		if err == nil && len(d.Networks) > 0 {
			warnOfOldRoutes(c, s)
		}
		if err == nil || isFinal(err) || c.IsSet("public-key") {
			return err
		}
		ctx, cancel := context.WithTimeout(context.WithoutCancel(c.Context), time.Second)
		defer cancel()
		if api.RemoveDevice.Do(ctx, s, public, nil) == nil {
			return api.Hintf(d.Name+" was removed again, since nobody has its private key; repeat the command", "%w", err)
		} else if added {
			return api.Hintf(fmt.Sprintf("nobody has its private key; `gatemesh device rekey %s` generates a new one", d.Name), "%w", err)
		}
		return err
	})
}

// isFinal reports whether the gateway rejected a request permanently, so that a retry is useless.
func isFinal(err error) bool {
	var e *api.Error
	return errors.As(err, &e) && (e.Code == api.Invalid || e.Code == api.Exists)
}

// namedDevices returns the devices named in the arguments and in --file. It fails if there are none.
func namedDevices(c *cli.Context) (all []api.BatchDevice, err error) {
	for i, name := range c.Args().Slice() {
		if i > 0 && strings.HasPrefix(name, "-") {
			return nil, usagef("unexpected argument %q", name)
		}
		if name == "" || name == "." || name == ".." {
			return nil, usagef("%q is not a valid NAME", name)
		}
		all = append(all, api.BatchDevice{Where: fmt.Sprintf("name %d", i+1), Name: name})
	}
	path, r := c.String("file"), c.App.Reader
	switch {
	case path == "" && len(all) == 0:
		return nil, usagef("missing NAME")
	case path == "":
		return all, nil
	case path == "-":
		path = "standard input"
	default:
		f, err := os.Open(path)
		if err != nil {
			return nil, err
		}
		defer f.Close()
		r = f
	}
	listed, err := readNames(r, path)
	return append(all, listed...), err
}

// readNames reads a list of names in UTF-8, or in UTF-16 as PowerShell writes it. It rejects lines that could contain a key,
// because later errors quote names.
func readNames(r io.Reader, path string) (all []api.BatchDevice, err error) {
	const hint = "write one name on each line: letters, digits, '-', '_' and '.'"
	limited := &io.LimitedReader{R: r, N: maxNamesFile + 1}
	lines := bufio.NewScanner(transform.NewReader(limited, unicode.BOMOverride(transform.Nop)))
	for n := 1; len(all) <= api.MaxBatch && lines.Scan(); n++ {
		name, _, _ := strings.Cut(lines.Text(), "#")
		if strings.Contains(name, "=") {
			return nil, api.Hintf(hint, "%s:%d: this line is not a name", path, n)
		}
		if name = strings.TrimSpace(name); name != "" {
			all = append(all, api.BatchDevice{Where: fmt.Sprintf("%s:%d", path, n), Name: name})
		}
	}
	switch err := lines.Err(); {
	case limited.N == 0 || len(all) > api.MaxBatch:
		return nil, api.Hintf("split it", "%s has more than %d names or %d MiB", path, api.MaxBatch, maxNamesFile>>20)
	case errors.Is(err, bufio.ErrTooLong):
		return nil, api.Hintf(hint, "%s has a line of more than %d bytes", path, bufio.MaxScanTokenSize)
	case err != nil:
		return nil, err
	case len(all) == 0:
		return nil, api.Hintf(hint, "%s has no names", path)
	}
	return all, nil
}
