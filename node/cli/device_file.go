package cli

import (
	"cmp"
	"crypto/ecdh"
	"crypto/rand"
	"encoding/base64"
	"fmt"
	"io"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"unicode/utf8"

	"github.com/mdp/qrterminal/v3"
	"github.com/urfave/cli/v2"

	"gatemesh/internal/atomicfile"
	"gatemesh/internal/fault"
	"gatemesh/internal/textfile"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/node/api/wgquick"
	"gatemesh/node/internal/clientkind"
)

// Limits, in bytes.
const (
	maxInterfaceName = 15   // Linux's limit; wg-quick names the interface after the file
	maxQR            = 2953 // ISO/IEC 18004, version 40 at level L
	maxDeviceFile    = 1 << 20
)

var publicKeyFlag = &cli.StringFlag{
	Name:  "public-key",
	Usage: "`KEY` public key of a device that keeps its private key; by default a key pair is generated",
}

var noPresharedFlag = &cli.BoolFlag{
	Name: "no-preshared-key", Usage: "generate no preshared key, for a client that does not support one",
}

// fileFlags returns the given flags, followed by the flags shared by all commands that print a device's configuration.
func fileFlags(own ...cli.Flag) []cli.Flag {
	return append(own,
		&cli.StringFlag{
			Name: "for",
			Usage: "`KIND` kind of client, which decides the form of the file: " +
				strings.Join(clientkind.Names(), ", "),
		},
		&cli.StringFlag{
			Name:  "endpoint",
			Usage: "`HOST:PORT` address to connect to, such as a virtual address; default: a gateway's public address",
		},
		&cli.StringFlag{
			Name:  "allowed-ips",
			Usage: "`PREFIXES` destinations routed through the tunnel; cluster: the pool and all networks; default: the setting device-allowed-ips",
		},
		&cli.StringFlag{
			Name: "dns", Usage: "`LIST` resolvers and search domains, or none; default: the setting device-dns",
		},
		&cli.IntFlag{
			Name:  "mtu",
			Usage: "`BYTES` MTU inside the tunnel, such as 1280 for a path with a small MTU; default: the setting device-mtu",
		},
		&cli.IntFlag{
			Name:  "persistent-keepalive",
			Usage: "`SECONDS` keepalive that the idle device sends; 0: none, and no backup gateways; default: 25, or 0 for a phone with one peer",
		},
		&cli.BoolFlag{Name: "ipv4-only", Usage: "leave IPv6 out, for a device that has it switched off"},
		&cli.BoolFlag{
			Name: "no-backup-gateways", Usage: "write one peer only, as some routers and Windows' kill switch need",
		},
		&cli.BoolFlag{Name: "qr", Usage: "print the configuration as a QR code, for a phone"},
	)
}

func deviceFileCommand() *cli.Command {
	return selecting(cli.Command{
		Name:  "file",
		Usage: "renew the configurations of devices after gateways, networks or the kind of client have changed",
		Description: "The device keeps its key and stays connected. Options that you omit keep their last values.\n" +
			"No gateway has the private key: --update and --from take it from the old file, along with any lines that you added.\n" +
			"If you do not have the old file, `gatemesh device rekey` generates a complete new one.",
		Flags: append(fileFlags(
			&cli.StringFlag{
				Name:  "update",
				Usage: "`FILE` the device's configuration file, to rewrite in place; for several devices, the directory with NAME.conf",
			},
			&cli.StringFlag{
				Name:  "from",
				Usage: "`FILE` the device's configuration file, to read without changing it; - is standard input",
			},
		), dryRunFlag),
	}, deviceFile)
}

// ifSet returns the value of a flag, or nil if it was not given.
func ifSet[T any](c *cli.Context, flag string, value func(string) T) *T {
	if !c.IsSet(flag) {
		return nil
	}
	return new(value(flag))
}

func parseFileOptions(c *cli.Context) (api.FileOptions, error) {
	o := api.FileOptions{
		For:       ifSet(c, "for", c.String),
		QR:        c.Bool("qr"),
		Endpoint:  ifSet(c, "endpoint", c.String),
		DNS:       ifSet(c, "dns", c.String),
		MTU:       ifSet(c, "mtu", c.Int),
		Keepalive: ifSet(c, "persistent-keepalive", c.Int),
		IPv4Only:  ifSet(c, "ipv4-only", c.Bool),
		NoBackups: ifSet(c, "no-backup-gateways", c.Bool),
	}
	if o.For != nil {
		if err := clientkind.Check(*o.For); err != nil {
			return o, usagef("--for: %v", err)
		}
		if o.QR && clientkind.Of(*o.For).Format != clientkind.App {
			return o, usagef("--qr is for phones; it cannot be used with --for %s", *o.For)
		}
	}
	if c.IsSet("allowed-ips") {
		for f := range strings.SplitSeq(c.String("allowed-ips"), ",") {
			if strings.TrimSpace(f) == "cluster" {
				o.AllowCluster = true
				continue
			}
			p, err := netip.ParsePrefix(strings.TrimSpace(f))
			if err != nil {
				return o, usagef("--allowed-ips: %q is not a prefix", strings.TrimSpace(f))
			}
			o.AllowedIPs = append(o.AllowedIPs, p)
		}
	}
	if err := o.Check(); err != nil {
		return o, &usageError{err}
	}
	return o, nil
}

// keyOfDevice returns the key given by --public-key, or else the result of newKey.
func keyOfDevice(c *cli.Context) (file wgquick.File, public string, err error) {
	public = c.String("public-key")
	if public == "" {
		return newKey()
	}
	if c.Bool("qr") {
		err = usagef("--qr needs the private key; it cannot be used with --public-key")
	}
	return file, public, err
}

// newKey generates a key pair and returns a configuration that holds only the private key. That key is never sent to a
// gateway.
func newKey() (file wgquick.File, public string, err error) {
	k, err := ecdh.X25519().GenerateKey(rand.Reader)
	if err != nil {
		return file, "", fmt.Errorf("generate device key: %w", err)
	}
	text := base64.StdEncoding.EncodeToString
	return wgquick.WithKey(text(k.Bytes())), text(k.PublicKey().Bytes()), nil
}

func warnOfFileName(c *cli.Context, name string) {
	fmt.Fprintf(c.App.ErrWriter,
		"wg-quick refuses a file called %s.conf: at most %d characters may precede .conf\nhint: call it %s.conf\n",
		name, maxInterfaceName, strings.TrimRight(name[:maxInterfaceName], "-_."))
}

// printNotes prints [api.FileContents.Notes] to standard error.
func printNotes(c *cli.Context, notes []api.Check) {
	for _, n := range notes {
		label := "warning"
		if n.Result == api.OK {
			label = "note"
		}
		fmt.Fprintf(c.App.ErrWriter, "%s: %s\nhint: %s\n", label, n.Text, n.Hint)
	}
}

func printFile(c *cli.Context, name, text string) error {
	switch compact := wgquick.Compact(text); {
	case c.Bool("qr") && len(compact) <= maxQR:
		return printQR(c.App.Writer, c.App.ErrWriter, compact)
	case c.Bool("qr"): // too long for a QR code; print it anyway, as it may be the only copy of the private key
		fmt.Fprintf(c.App.ErrWriter, "warning: a QR code holds %d bytes, and this file has %d; here it is as text\n",
			maxQR, len(compact))
	case len(name) > maxInterfaceName:
		warnOfFileName(c, name)
	}
	_, err := fmt.Fprint(c.App.Writer, text)
	return err
}

// printQR prints text as a QR code, with the least error correction and a narrow margin: backup gateways make the code
// large.
func printQR(out, warn io.Writer, text string) error {
	var drawn strings.Builder
	qrterminal.GenerateWithConfig(text, qrterminal.Config{
		Level:      qrterminal.L,
		Writer:     &drawn,
		HalfBlocks: true,
		QuietZone:  2,
	})
	code := drawn.String()
	first, _, _ := strings.Cut(code, "\n")
	need := utf8.RuneCountInString(first)
	has := terminalWidth(out)
	if has > 0 || isTerminal(out) { // a serial console has no width
		code = whiteOnBlack(code)
	}
	_, err := io.WriteString(unescaped(out), code)
	if has > 0 && has < need {
		fmt.Fprintf(warn, "warning: this code needs %d columns, and the terminal has %d\nhint: widen the window, or make the font smaller\n", need, has)
	}
	return err
}

// whiteOnBlack sets the colours of each line of a QR code. The light modules are drawn as text, so a light terminal
// would show a negative, which the Android app cannot read. The colours are part of the data, so NO_COLOR does not
// apply.
func whiteOnBlack(code string) string {
	var coloured strings.Builder
	for line := range strings.Lines(code) {
		coloured.WriteString("\x1b[40;97m" + strings.TrimSuffix(line, "\n") + "\x1b[0m\n")
	}
	return coloured.String()
}

func deviceFile(c *cli.Context, sel api.DeviceSelection) error {
	options, err := parseFileOptions(c)
	if err != nil {
		return err
	}
	if info, err := os.Stat(c.String("update")); !isSingle(c, sel) || (err == nil && info.IsDir()) {
		return renewFiles(c, sel, options)
	}
	ref := sel.Devices[0]
	old, err := readOldFile(c)
	if err != nil {
		return err
	}
	if c.Bool("qr") && old.Interface.Get("PrivateKey") == "" {
		return usagef("--qr needs the private key: give --from FILE, or make a new key with `gatemesh device rekey %s --qr`", ref)
	}
	options = withOldFile(options, old)
	return ask(c, func(s *rpc.Client) error {
		if err := checkFileIsOf(c, s, ref, old); err != nil {
			return err
		}
		if c.Bool("dry-run") {
			return checkFile(c, s, renewVerb, api.FileCheck{DeviceSelection: sel, File: options})
		}
		e, err := api.RenewDeviceFile.Call(c.Context, s, ref, options)
		if err != nil {
			return err
		}
		warnOfAddress(c, s, e.Endpoint)
		switch was := old.Peer.Get("Endpoint"); {
		case old.Peer == nil:
			fmt.Fprint(c.App.ErrWriter, "This file lacks the private key, which no gateway has.\n"+
				"hint: copy the PrivateKey line from the old file, or give that file with --update\n")
		case was != "" && was != e.Endpoint && options.Endpoint == nil:
			fmt.Fprintf(c.App.ErrWriter,
				"The endpoint is now %s.\nhint: --endpoint %q restores the previous endpoint\n", e.Endpoint, was)
		}
		warnOfDroppedRoutes(c, old, e)
		defer printNotes(c, e.Notes) // last, or a QR code would push the notes off the screen
		if path := c.String("update"); path != "" {
			return replaceFile(c, path, wgquick.Text(e, old))
		}
		return printFile(c, e.Device.Name, wgquick.Text(e, old))
	})
}

// readOldFile reads the file named by --from or --update. It returns the zero value if neither flag is set.
func readOldFile(c *cli.Context) (wgquick.File, error) {
	update := c.String("update")
	path := cmp.Or(update, c.String("from"))
	switch {
	case update == "-" || (update != "" && (c.IsSet("from") || c.Bool("qr"))):
		return wgquick.File{}, usagef("--update rewrites a file; it cannot be used with standard input, --from or --qr")
	case path == "":
		return wgquick.File{}, nil
	}
	return readDeviceFile(c, path)
}

// readDeviceFile reads a device's configuration. The path "-" is standard input.
func readDeviceFile(c *cli.Context, path string) (wgquick.File, error) {
	r, _, err := openInput(c, path)
	if err != nil {
		return wgquick.File{}, err
	}
	defer r.Close()
	b, err := io.ReadAll(io.LimitReader(r, maxDeviceFile+1))
	if err != nil {
		return wgquick.File{}, err
	}
	const hint = "give the file that `gatemesh device add` printed; if it is lost, `gatemesh device rekey` makes a new one"
	if len(b) > maxDeviceFile {
		return wgquick.File{}, fault.Hintf(hint, "cannot use the old file: it is longer than %d bytes", maxDeviceFile)
	}
	text, err := textfile.Decode(b)
	if err != nil {
		return wgquick.File{}, fmt.Errorf("cannot use the old file: %w", err)
	}
	old, err := wgquick.Parse(string(text))
	if err != nil {
		return wgquick.File{}, fault.Hintf(hint, "cannot use the old file: %v", err)
	}
	if strings.ContainsAny(old.Interface.Get("PrivateKey"), `"'`) {
		return wgquick.File{}, fault.Hintf("remove the quotes around its values, which WireGuard refuses too",
			"cannot use the old file: its private key is in quotes")
	}
	return old, nil
}

// withOldFile returns the options for the renewal of an old configuration. If that configuration has no IPv6 address,
// it sets IPv4Only, unless that option was given.
func withOldFile(o api.FileOptions, old wgquick.File) api.FileOptions {
	o.OldLines = old.Lines()
	if addresses := old.Interface.Get("Address"); o.IPv4Only == nil && addresses != "" {
		o.IPv4Only = new(!strings.Contains(addresses, ":"))
	}
	return o
}

// checkFileIsOf verifies that an old configuration belongs to the device named by ref. It compares the private key or,
// if the configuration has no private key, the address.
func checkFileIsOf(c *cli.Context, s *rpc.Client, ref string, old wgquick.File) error {
	if old.Peer == nil {
		return nil
	}
	d, err := api.ShowDevice.Call(c.Context, s, ref, api.DeviceExtras{})
	if err != nil {
		return err
	}
	hint := fmt.Sprintf("give the device's latest configuration file; if that is lost, `gatemesh device rekey %s` makes a new one", d.Name)
	if old.Interface.Get("PrivateKey") == "" {
		if !strings.HasPrefix(old.Interface.Get("Address"), firstOf(d.Addresses)+"/") {
			return fault.Hintf(hint, "the old file has neither the private key nor the address of %s", d.Name)
		}
		return nil
	}
	if !old.HasKeyOf(d.ID) {
		return fault.Hintf(hint, "the private key in the old file does not belong to %s", d.Name)
	}
	return nil
}

// replaceFile replaces a configuration file atomically, because it may hold the only copy of the private key.
func replaceFile(c *cli.Context, path, text string) error {
	target, err := filepath.EvalSymlinks(path)
	if err != nil {
		return err
	}
	if err := atomicfile.Update(target, []byte(text)); err != nil {
		return err
	}
	fmt.Fprintf(c.App.ErrWriter, "Updated %s. Load it on the device.\n", path)
	return nil
}
