//go:build !windows

package installer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/internal/membership/datadir"
	"gatemesh/packaging"
)

// Paths of the unit and the program when they are installed from a package.
const (
	packageUnit    = "/usr/lib/systemd/system/" + unitName
	packageProgram = "/usr/bin/gatemesh"
)

// The program, settings and user below must match the unit file.
const (
	unitName       = "gatemesh.service"
	unitFile       = "/etc/systemd/system/" + unitName
	unitUserFile   = "/etc/sysusers.d/gatemesh.conf"
	unitSettings   = "/etc/default/gatemesh"
	unitProgram    = "/usr/local/bin/gatemesh"
	unitUser       = "gatemesh"
	systemdLogHint = "`journalctl -u gatemesh` shows its messages"
)

type systemd struct{ host }

func newSystemd(h host) *Installer {
	return &Installer{
		Data: h.root + unixData, Settings: unitSettings, LogHint: systemdLogHint,
		manager: systemd{h}, startCommand: "systemctl enable --now gatemesh",
	}
}

// packaged reports whether the unit, the program and the user come from a package. The installer then only writes the
// settings and enables the unit.
func (d systemd) packaged() bool { return d.exists(packageUnit) }

// localUnit returns the unit for a host without a package.
func localUnit() string {
	return strings.Replace(packaging.SystemdUnit, "ExecStart="+packageProgram, "ExecStart="+unitProgram, 1)
}

func (d systemd) state(ctx context.Context) (State, error) {
	out, err := d.run(ctx, "systemctl", "show", "--property=LoadState,ActiveState,SubState,UnitFileState", unitName)
	has := func(line string) bool { return slices.Contains(strings.Fields(out), line) }
	switch {
	case err != nil:
		return "", err
	case has("LoadState=not-found"):
		return NotInstalled, nil
	case d.packaged() && has("UnitFileState=disabled") && has("ActiveState=inactive") && !d.exists(unitSettings):
		return NotInstalled, nil
	case has("ActiveState=failed"), has("SubState=auto-restart"):
		return Failed, nil
	case has("ActiveState=inactive"):
		return Stopped, nil
	}
	return Running, nil
}

func (d systemd) install(ctx context.Context, s Settings, undo *undoList) error {
	reload := d.step("systemctl", "daemon-reload")
	undo.add(reload)
	if err := d.writeFiles(s, undo); err != nil {
		return err
	}
	if err := d.addUser(ctx, undo); err != nil {
		return err
	}
	if err := reload(ctx); err != nil {
		return err
	}
	undo.add(d.stop)
	began := time.Now()
	if _, err := d.run(ctx, "systemctl", "enable", "--now", unitName); err != nil {
		return d.explain(ctx, began, err)
	}
	return nil
}

func (d systemd) writeFiles(s Settings, undo *undoList) error {
	if err := d.create(unitSettings, environmentFile(s), 0o600, undo); err != nil {
		return err
	}
	if d.packaged() {
		return nil
	}
	if err := d.copyProgram(unitProgram, undo); err != nil {
		return err
	}
	if err := d.replace(unitUserFile, []byte(packaging.SystemdUser), 0o644, undo); err != nil {
		return err
	}
	return d.create(unitFile, localUnit(), 0o644, undo)
}

// addUser creates the unit's user unless it exists. When the unit starts, systemd makes that user the owner of the data
// directory.
func (d systemd) addUser(ctx context.Context, undo *undoList) error {
	existed := d.exists(unixData)
	if _, err := d.run(ctx, "id", unitUser); err != nil {
		if _, err := d.run(ctx, "systemd-sysusers", filepath.Base(unitUserFile)); err != nil {
			return err
		}
		undo.add(func(ctx context.Context) error {
			if !existed && hasIdentity(d.root+unixData) { // keep the user: it owns the kept data, so its UID must not be reused
				return nil
			}
			return d.step("userdel", unitUser)(ctx)
		})
	}
	if !existed {
		return nil
	}
	owner, err := d.run(ctx, "stat", "--format=%u:%g", unixData)
	if err != nil {
		return err
	}
	undo.add(d.step("chown", "--recursive", "--no-dereference", strings.TrimSpace(owner), unixData))
	return d.restoreFlagsAtUndo(undo)
}

// restoreFlagsAtUndo adds a rollback step that restores the saved flags file to its current content. This prevents a privilege
// escalation. The unit's user can modify the file, and a flag in the file can name a command. After a rollback, the directory's
// former owner, such as root, may start the gateway again and would then run that command.
func (d systemd) restoreFlagsAtUndo(undo *undoList) error {
	dir, err := os.OpenRoot(d.root + unixData) // does not follow links out of the directory
	if err != nil {
		return err
	}
	defer dir.Close()
	flags, err := dir.ReadFile(datadir.FlagsFile)
	missing := errors.Is(err, fs.ErrNotExist)
	if err != nil && !missing {
		return fmt.Errorf("read the saved flags: %w", err)
	}
	undo.add(func(context.Context) error {
		path := filepath.Join(dir.Name(), datadir.FlagsFile)
		if err := os.RemoveAll(path); err != nil || missing {
			return err
		}
		return writeFile(path, flags, 0o600)
	})
	return nil
}

// explain replaces a start error with the last error that the gateway wrote to the journal.
func (d systemd) explain(ctx context.Context, since time.Time, err error) error {
	_, _ = d.run(ctx, "journalctl", "--sync") // best effort; falls back to err
	out, _ := d.run(ctx, "journalctl", "--unit", unitName, "--output=cat", "--lines=50", fmt.Sprintf("--since=@%d", since.Unix()))
	reason, hint := "", ""
	for line := range strings.Lines(out) {
		if text, ok := strings.CutPrefix(strings.TrimSpace(line), "gatemesh: "); ok {
			reason, hint = text, ""
		} else if text, ok := strings.CutPrefix(strings.TrimSpace(line), "hint: "); ok {
			hint = text
		}
	}
	return api.Hintf(cmp.Or(hint, systemdLogHint), "the service did not start: %s", cmp.Or(reason, err.Error()))
}

func (d systemd) stop(ctx context.Context) error {
	_, err := d.run(ctx, "systemctl", "disable", "--now", unitName)
	_, _ = d.run(ctx, "systemctl", "reset-failed", unitName) // fails unless the unit has failed
	return err
}

func (d systemd) uninstall(ctx context.Context) error {
	if !d.exists(unitFile) && !d.packaged() {
		return api.Hintf("`systemctl cat gatemesh` names its file", "%s was not installed by `gatemesh service install`", unitName)
	}
	if err := d.stop(ctx); err != nil {
		return err
	}
	if d.packaged() { // with a package, any unit in /etc/systemd/system is the administrator's own, so keep it
		return d.remove(unitSettings)
	}
	return errors.Join(d.remove(unitFile, unitUserFile, unitSettings), d.step("systemctl", "daemon-reload")(ctx))
}

// environmentFile formats the settings as environment variables, quoted for EnvironmentFile (see systemd.exec(5)).
func environmentFile(s Settings) string {
	quote := strings.NewReplacer(`\`, `\\`, `"`, `\"`, "`", "\\`", `$`, `\$`)
	var b strings.Builder
	b.WriteString("# The flags of `gatemesh up`. After a change run `systemctl restart gatemesh`.\n")
	for _, name := range slices.Sorted(maps.Keys(s)) {
		fmt.Fprintf(&b, "GATEMESH_%s=\"%s\"\n", strings.ToUpper(strings.ReplaceAll(name, "-", "_")), quote.Replace(s[name]))
	}
	return b.String()
}
