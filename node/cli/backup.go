package cli

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"filippo.io/age"
	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/urfave/cli/v2"

	"gatemesh/internal/atomicfile"
	"gatemesh/internal/fault"
	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/api/agefile"
	"gatemesh/node/api/rpc"
	"gatemesh/node/cli/installer"
)

func backupCommand() *cli.Command {
	return &cli.Command{
		Name: "backup", Usage: "write the cluster's configuration to an encrypted file", ArgsUsage: "FILE|-",
		Description: "The gateway keeps running. The file is encrypted with age (age-encryption.org), with a passphrase or for each\n" +
			"--recipient. It contains the cluster's secrets, but not the gateway's own key. Use - to write to stdout.",
		Flags: []cli.Flag{
			&cli.StringSliceFlag{
				Name: "recipient", Usage: "`KEY` age public key to encrypt the backup for, age1…; may be repeated",
			},
			passphraseFlag,
		},
		Action: withArg(backup),
	}
}

func backup(c *cli.Context, path string) error {
	if path == "-" && isTerminal(c.App.Writer) {
		return usagef("refusing to write a backup to the terminal; redirect it")
	}
	to, err := recipients(c)
	if err != nil {
		return err
	}
	return ask(c, func(s *rpc.Client) error {
		var b api.Restored
		write := func(w io.Writer) (err error) {
			b, err = encryptBackup(c.Context, s, w, to)
			return err
		}
		if path == "-" {
			err = write(unescaped(c.App.Writer))
		} else {
			err = atomicfile.Replace(path, write)
		}
		if err != nil {
			return err
		}
		fmt.Fprintf(c.App.ErrWriter, "backup of cluster %s: %s, %d records\n",
			b.Cluster, count(b.Devices, "device"), b.Records)
		s.OnStored = nil                                                    // its message would seem to be about the file
		if err := api.ConfirmBackup.Do(c.Context, s, "", nil); err != nil { // the backup is good nevertheless
			fmt.Fprintf(c.App.ErrWriter, "warning: cannot tell the gateway that the backup is stored: %v\n", err)
		}
		return nil
	})
}

// encryptBackup writes an encrypted backup to w. It verifies the backup while streaming, so an incomplete backup is an
// error.
func encryptBackup(ctx context.Context, s *rpc.Client, w io.Writer, to []age.Recipient) (b api.Restored, err error) {
	enc, err := agefile.Encrypt(ctx, w, to...)
	if err != nil {
		return b, fmt.Errorf("make backup: %w", err)
	}
	pr, pw := io.Pipe()
	checked := make(chan error, 1)
	go func() {
		var err error
		b, err = node.CheckBackup(pr)
		pr.CloseWithError(err)
		checked <- err
	}()
	err = rpc.Download(ctx, s, api.Backup, api.BackupQuery{Confirm: true}, io.MultiWriter(enc, pw))
	pw.CloseWithError(err) // a nil error means EOF
	bad := <-checked
	if err == nil {
		err = bad
	}
	if err == nil {
		err = enc.Close()
	}
	return b, err
}

func restoreCommand() *cli.Command {
	return &cli.Command{
		Name: "restore", Usage: "restore a backup", ArgsUsage: "FILE|-",
		Description: "If a gateway is running, the backup is merged into its cluster: missing records are restored, newer ones are kept, and\n" +
			"later deletions are not undone. Otherwise the backup is restored into an empty data directory, as a new gateway of the same\n" +
			"cluster. Start it with the command that is printed; it serves devices unless it finds a living member. It exchanges no\n" +
			"changes with the members until `gateway admit` at one of them. The backup of a cluster's only gateway takes its place.\n" +
			"After the loss of all gateways, restore one with --as, and give --replace NAME to `up` or `service install` at the others.\n" +
			"A gateway that is alive is not replaced. For a drill, begin with --list, and start a restored gateway only without a network.\n\n" +
			"--only undoes the removal of chosen devices, networks, sets and rules in a running cluster. It shows them, and asks for confirmation.\n" +
			"A device that was removed more than 30 days ago comes back disabled.",
		Flags: []cli.Flag{
			&cli.BoolFlag{
				Name:  "list",
				Usage: "list the devices, networks, sets and rules that the backup has and the cluster lacks; without a gateway, only check the backup",
			},
			&cli.StringSliceFlag{
				Name:  "only",
				Usage: "`OBJECT` restore only these: device:NAME, tag:TAG, network:NAME, set:NAME or rule:ID; NAME may be a pattern; may be repeated",
			},
			&cli.BoolFlag{
				Name: "dry-run", Usage: "with --only: make all checks and list the objects, but change nothing",
			},
			yesFlag,
			&cli.StringFlag{
				Name:  "as",
				Usage: "`GATEWAY` dead gateway to replace: after the start, take its name, settings and networks, and remove it",
			},
			ageIdentity.newFlag("age identities, AGE-SECRET-KEY-1…"),
			passphraseFlag,
			&cli.StringFlag{Name: "data", Usage: "`DIR` data directory", DefaultText: "as for up"},
			jsonFlag,
		},
		Action: withArg(restore),
	}
}

func restore(c *cli.Context, path string) error {
	choosing := c.Bool("list") || c.IsSet("only")
	switch {
	case choosing && (c.IsSet("as") || c.IsSet("data")):
		return usagef("--list and --only are for a running gateway; select it with --socket, not with --as or --data")
	case c.Bool("list") && c.IsSet("only"):
		return usagef("use either --list or --only")
	case !choosing && c.Bool("dry-run"):
		return usagef("--dry-run needs --only")
	}
	ids, err := identities(c)
	if err != nil {
		return err
	}
	f, size, done, err := openBackup(c, path)
	if err != nil {
		return err
	}
	defer done()
	plain, err := agefile.Decrypt(c.Context, f, size, ids, agefile.MaxWorkFactor)
	if err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	summary, err := node.CheckBackup(plain)
	if err != nil {
		return fmt.Errorf("%s: %w", path, node.ExplainBackup(err))
	}
	if _, err := plain.Seek(0, io.SeekStart); err != nil {
		return err
	}
	switch {
	case c.Bool("list") && !c.Bool("json"):
		return listBackup(c, summary, plain)
	case choosing:
		return restoreObjects(c, plain)
	}
	return restoreAll(c, plain)
}

// listBackup describes a backup that has been checked, and lists what the cluster lacks. It succeeds without a gateway,
// unless the user has named a gateway, so that a backup can be checked on the machine that has its key.
func listBackup(c *cli.Context, b api.Restored, plain io.Reader) error {
	fmt.Fprintf(c.App.ErrWriter, "The backup decrypts and is complete: cluster %s, made %s, %s, %d records.\n",
		b.Cluster, localTime(b.Made), count(b.Devices, "device"), b.Records)
	err := restoreObjects(c, plain)
	if errors.Is(err, rpc.ErrNotRunning) && c.String(socketFlag.Name) == "" {
		fmt.Fprintln(c.App.ErrWriter,
			"note: the backup was not compared with a cluster, because no gateway is running here for this user")
		return nil
	}
	return err
}

const notRestoredNote = "note: enrol keys, API tokens, invitations and logins are not restored, " +
	"because they may have been revoked since the backup\n" +
	"hint: unless a member of the cluster still has them, create new enrol keys, API tokens and invitations"

// restoredKeysNote is notRestoredNote for a restore into a data directory.
const restoredKeysNote = "note: API tokens, invitations and logins are not restored, and enrol keys admit nobody yet, " +
	"because they may have been revoked since the backup\n" +
	"hint: unless a member of the cluster is left, check `gatemesh enrol-key list` after the start, " +
	"and run `gatemesh enrol-key confirm`"

const drillNote = "note: if a member of the cluster still runs, this gateway waits until that member admits it; " +
	"for a drill, start it without a network, because while it finds no member it calls the devices that have --call-at, " +
	"and sends alerts"

func restoreAll(c *cli.Context, plain io.Reader) error {
	r, dir, err := restoreTo(c, plain)
	if err != nil {
		return err
	}
	note := notRestoredNote
	if dir != "" {
		note = restoredKeysNote
	}
	fmt.Fprintln(c.App.ErrWriter, note)
	if c.Bool("json") {
		return printJSON(c.App.Writer, r)
	}
	made := localTime(r.Made)
	if dir != "" {
		text := fmt.Sprintf("%s now holds a gateway of cluster %s, from the backup of %s: %s\n",
			dir, r.Cluster, made, count(r.Devices, "device"))
		if r.Replaced != "" {
			text += fmt.Sprintf("after its start it takes the name, settings and networks of %s, unless that gateway is alive\n",
				api.OneLine(r.Replaced))
		}
		text += "start it with: " + startInCommand(installer.StartCommand(), dir) + "\n"
		if name := api.OneLine(r.FormerOnHost); name != "" {
			text += fmt.Sprintf("%s ran on this host; if that gateway is lost for good, empty the directory and restore with --as %s\n", name, fault.Quote(name))
		}
		defer fmt.Fprintln(c.App.ErrWriter, drillNote)
		_, err = fmt.Fprint(c.App.Writer, text)
		return err
	}
	_, err = fmt.Fprintf(c.App.Writer, "merged a backup of %s with %s: the number of devices was %d and is now %d\n",
		made, count(r.Devices, "device"), r.Before, r.After)
	return err
}

// restoreObjects previews the chosen objects, and then restores exactly those that were confirmed.
func restoreObjects(c *cli.Context, plain io.Reader) error {
	file, err := io.ReadAll(plain)
	if err != nil {
		return err
	}
	q := api.ObjectRestore{File: file, Objects: c.StringSlice("only"), DryRun: c.Bool("dry-run")}
	return ask(c, func(s *rpc.Client) error {
		if !q.DryRun && !c.Bool("list") && !c.Bool(yesFlag.Name) {
			if q.Objects, err = confirmObjects(c, s, q); err != nil {
				return err
			}
		}
		r, err := api.RestoreObjects.Call(c.Context, s, "", q)
		switch {
		case err != nil:
			return err
		case c.Bool("json"):
			return printJSON(c.App.Writer, r)
		case r.DryRun && len(r.Objects) == 0:
			_, err = fmt.Fprintln(c.App.Writer,
				"Nothing to restore: the cluster already has every device, network, set and rule of the backup.")
			return err
		case r.DryRun:
			defer fmt.Fprintf(c.App.ErrWriter, "%s from the backup of %s. Nothing was changed.\n",
				count(len(r.Objects), "object"), localTime(r.Made))
			return printObjects(c.App.Writer, r.Objects)
		}
		isDisabledDevice := func(o api.BackupObject) bool { return o.Disabled && o.Kind == api.ObjectDevice }
		if slices.ContainsFunc(r.Objects, isDisabledDevice) {
			defer fmt.Fprintln(c.App.ErrWriter,
				"hint: disabled devices connect only after `gatemesh device enable NAME`")
		}
		_, err = fmt.Fprintf(c.App.Writer, "Restored %s from the backup of %s.\n",
			count(len(r.Objects), "object"), localTime(r.Made))
		return err
	})
}

// confirmObjects shows what q would restore, and returns those objects if the user agrees.
func confirmObjects(c *cli.Context, s *rpc.Client, q api.ObjectRestore) (confirmed []string, err error) {
	q.DryRun = true
	r, err := api.RestoreObjects.Call(c.Context, s, "", q)
	if err != nil {
		return nil, err
	}
	for _, o := range r.Objects {
		confirmed = append(confirmed, o.Kind+":"+o.ID)
	}
	if err := printObjects(c.App.ErrWriter, r.Objects); err != nil {
		return nil, err
	}
	return confirmed, confirm(c,
		fmt.Sprintf("Restore %s from the backup of %s?", count(len(r.Objects), "object"), localTime(r.Made)), "--yes")
}

func printObjects(w io.Writer, objects []api.BackupObject) error {
	rows := make([]table.Row, len(objects))
	for i, o := range objects {
		state := "enabled"
		if o.Disabled {
			state = "disabled"
		}
		rows[i] = table.Row{o.Kind + ":" + o.Name, state, o.Details}
	}
	return printTable(w, table.Row{"object", "state", "details"}, rows)
}

// restoreTo restores into the running gateway. If none is running, it restores into a data directory and returns that
// directory.
func restoreTo(c *cli.Context, r io.Reader) (out api.Restored, dir string, err error) {
	errRunning := usagef("--as is for a restore into an empty data directory, not into a running gateway")
	if isRemote(c) {
		if c.IsSet("as") {
			return out, "", errRunning
		}
		err = ask(c, func(s *rpc.Client) (err error) { out, err = api.Restore.Call(c.Context, s, "", r); return err })
		return out, "", err
	}
	if dir, _, err = dataDir(cmp.Or(c.String("data"), os.Getenv("GATEMESH_DATA"))); err != nil {
		return out, "", err
	}
	socket := cmp.Or(c.String(socketFlag.Name), filepath.Join(dir, node.SocketName))
	client := rpc.NewClient(socket)
	defer client.Close()
	_, err = api.ShowStatus.Call(c.Context, client, "", nil)
	switch {
	case err == nil && c.IsSet("as"):
		return out, "", errRunning
	case err == nil:
		out, err = api.Restore.Call(c.Context, client, "", r)
		return out, "", err
	case !errors.Is(err, rpc.ErrNotRunning) || c.String(socketFlag.Name) != "":
		return out, "", err
	}
	log, err := newLog(c.App.ErrWriter, "text", false)
	if err != nil {
		return out, "", err
	}
	out, err = node.RestoreInto(c.Context,
		node.Config{Data: dir, Replace: c.String("as"), Version: Version(), Log: log}, r)
	return out, dir, err
}

// maxBackupInMemory is the size in bytes up to which a backup can be read from stdin without a temporary file.
const maxBackupInMemory = 128 << 20

// openBackup opens a backup file, and returns its size in bytes. For "-" it copies stdin to a temporary file, or into
// memory if there is no directory for such a file, as in a container. The caller must call done.
func openBackup(c *cli.Context, path string) (r io.ReaderAt, size int64, done func() error, err error) {
	if path == "-" {
		return spoolBackup(c.App.Reader)
	}
	f, err := os.Open(path)
	if err != nil {
		return nil, 0, nil, err
	}
	st, err := f.Stat()
	if err != nil {
		return nil, 0, nil, errors.Join(err, f.Close())
	}
	return f, st.Size(), f.Close, nil
}

func spoolBackup(stdin io.Reader) (r io.ReaderAt, size int64, done func() error, err error) {
	f, err := os.CreateTemp("", "gatemesh-*")
	if err != nil {
		b, err := io.ReadAll(io.LimitReader(stdin, maxBackupInMemory+1))
		if len(b) > maxBackupInMemory {
			err = fault.Hintf("name the backup's file, or set TMPDIR to a directory with room",
				"the backup is too large to be read into memory")
		}
		return bytes.NewReader(b), int64(len(b)), func() error { return nil }, err
	}
	_ = os.Remove(f.Name()) // fails on Windows; the contents are encrypted
	done = func() error {
		defer os.Remove(f.Name()) // for Windows
		return f.Close()
	}
	if size, err = io.Copy(f, stdin); err != nil {
		return nil, 0, nil, errors.Join(fmt.Errorf("read stdin: %w", err), done())
	}
	return f, size, done, nil
}

var (
	newPassphrase = secret{
		what:      "passphrase",
		flag:      "passphrase",
		env:       "GATEMESH_PASSPHRASE",
		otherwise: "--recipient",
		twice:     true,
		anyBytes:  true,
	}
	passphrase = secret{
		what: "passphrase", flag: "passphrase", env: "GATEMESH_PASSPHRASE", otherwise: "--identity", anyBytes: true,
	}
	ageIdentity = secret{what: "identity", flag: "identity", optional: true, multiline: true}

	passphraseFlag = passphrase.newFlag("the passphrase")
)

// recipients returns the age recipients to encrypt a backup for: the keys given with --recipient or, without that flag,
// a passphrase.
func recipients(c *cli.Context) ([]age.Recipient, error) {
	given := c.StringSlice("recipient")
	if len(given) == 0 {
		p, err := newPassphrase.read(c)
		if err != nil {
			return nil, err
		}
		r, err := agefile.PassphraseRecipient(p)
		return []age.Recipient{r}, err
	}
	if c.IsSet(passphraseFlag.Name) {
		return nil, usagef("use either --recipient or --passphrase")
	}
	var out []age.Recipient
	for _, s := range given {
		//lint:ignore SA1019 the administrator chooses the kind of key, and most existing keys are X25519
		rs, err := age.ParseRecipients(strings.NewReader(s))
		if err != nil {
			// don't quote it: it may be a private key
			return nil, fault.Hintf("`age-keygen` prints a recipient (public key): age1…",
				"--recipient is not an age recipient")
		}
		out = append(out, rs...)
	}
	return out, nil
}

// identities returns the keys that decrypt a backup: those in --identity, or else a passphrase.
func identities(c *cli.Context) ([]age.Identity, error) {
	if !ageIdentity.isGiven(c) {
		return passphraseIdentities(c)
	}
	if c.IsSet(passphraseFlag.Name) {
		return nil, usagef("use either --identity or --passphrase")
	}
	text, err := ageIdentity.read(c)
	if err != nil {
		return nil, err
	}
	var lines []string
	for line := range strings.Lines(text) {
		lines = append(lines, strings.TrimSpace(line))
	}
	ids, err := age.ParseIdentities(strings.NewReader(strings.Join(lines, "\n")))
	if err != nil { // err may quote the secret file
		return nil, fault.Hintf("`age-keygen -o FILE` creates one: AGE-SECRET-KEY-1…", "%s holds no age identity",
			c.String(ageIdentity.flag))
	}
	return ids, nil
}

// passphraseIdentities returns the keys that the passphrase stands for. Release 0.1.0 encrypted with the bytes of the
// passphrase's file, even if they were UTF-16.
func passphraseIdentities(c *cli.Context) ([]age.Identity, error) {
	content, where, err := passphrase.content(c, c.String(passphrase.flag))
	if err != nil {
		return nil, err
	}
	p, err := passphrase.decode(c, content, where)
	if err != nil {
		return nil, err
	}
	return agefile.PassphraseIdentities(p, strings.TrimRight(string(content), "\r\n"))
}
