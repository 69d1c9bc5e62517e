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

	"gatemesh/internal/fault"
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
	return &Installer{Data: h.root + unixData, Settings: unitSettings, LogHint: systemdLogHint, manager: systemd{h}}
}

// StartCommand returns the command that starts the service, or "" if this host has no unit for it. It needs no
// privileges.
func StartCommand() string {
	if !(systemd{}).hasUnit() {
		return ""
	}
	return "sudo gatemesh service install"
}

// hasUnit reports whether the unit is where a package or an installation puts it.
func (d systemd) hasUnit() bool { return d.exists(unitFile) || d.packaged() }

var errForeignUnit = fault.Hintf("`systemctl cat gatemesh` names its file",
	"%s was not installed by `gatemesh service install`", unitName)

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

func (d systemd) isEnabled(ctx context.Context) (bool, error) {
	out, err := d.run(ctx, "systemctl", "show", "--property=UnitFileState", unitName)
	return strings.TrimSpace(out) == "UnitFileState=enabled", err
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

// update leaves the unit as it is, since the administrator may have edited it.
func (d systemd) update(ctx context.Context, s Settings, state State, undo *undoList) error {
	if !d.hasUnit() {
		return errForeignUnit
	}
	old, err := os.ReadFile(d.root + unitSettings)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	var files undoList // has one step for each file that changes
	restarted := false
	undo.add(func(ctx context.Context) error {
		switch err := files.run(ctx); {
		case err != nil || !restarted:
			return err
		case state == Stopped:
			return d.step("systemctl", "stop", unitName)(ctx)
		case state == Failed: // it will probably fail again
			return d.step("systemctl", "restart", "--no-block", unitName)(ctx)
		}
		return d.step("systemctl", "restart", unitName)(ctx)
	})
	if err := d.replace(unitSettings, []byte(environmentFile(string(old), s)), 0o600, &files); err != nil {
		return err
	}
	if !d.packaged() {
		if err := d.copyProgram(unitProgram, &files); err != nil {
			return err
		}
	}
	restarted = state != Running || len(files) > 0
	if restarted {
		began := time.Now()
		if _, err := d.run(ctx, "systemctl", "restart", unitName); err != nil {
			return d.explain(ctx, began, err)
		}
	}
	return d.step("systemctl", "enable", unitName)(ctx)
}

func (d systemd) writeFiles(s Settings, undo *undoList) error {
	if err := d.create(unitSettings, environmentFile("", s), 0o600, undo); err != nil {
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
			// keep the user: it owns the kept data, so its UID must not be reused
			if !existed && hasIdentity(d.root+unixData) {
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

// restoreFlagsAtUndo adds a rollback step that restores the saved flags file to its current content. This prevents a
// privilege escalation. The unit's user can modify the file, and a flag in the file can name a command. After a
// rollback, the directory's former owner, such as root, may start the gateway again and would then run that command.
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
	out, _ := d.run(ctx, "journalctl", "--unit", unitName, "--output=cat", "--lines=50",
		fmt.Sprintf("--since=@%d", since.Unix()))
	reason, hint := "", ""
	for line := range strings.Lines(out) {
		if text, ok := strings.CutPrefix(strings.TrimSpace(line), "gatemesh: "); ok {
			reason, hint = text, ""
		} else if text, ok := strings.CutPrefix(strings.TrimSpace(line), "hint: "); ok {
			hint = text
		}
	}
	return fault.Hintf(cmp.Or(hint, systemdLogHint), "the service did not start: %s", cmp.Or(reason, err.Error()))
}

func (d systemd) stop(ctx context.Context) error {
	_, err := d.run(ctx, "systemctl", "disable", "--now", unitName)
	_, _ = d.run(ctx, "systemctl", "reset-failed", unitName) // fails unless the unit has failed
	return err
}

func (d systemd) uninstall(ctx context.Context) error {
	if !d.hasUnit() {
		return errForeignUnit
	}
	if err := d.stop(ctx); err != nil {
		return err
	}
	if d.packaged() { // with a package, any unit in /etc/systemd/system is the administrator's own, so keep it
		return d.remove(unitSettings)
	}
	return errors.Join(d.remove(unitFile, unitUserFile, unitSettings), d.step("systemctl", "daemon-reload")(ctx))
}

const joinTokenPrefix = "gmt1-"

// environmentFile returns the text of old with the settings as environment variables, quoted for EnvironmentFile (see
// systemd.exec(5)). It keeps the other lines of old, except for those that lead to another cluster: a new key ends a
// former join token, and a new join token ends the former key and the flags for creating a cluster.
func environmentFile(old string, s Settings) string {
	quote := strings.NewReplacer(`\`, `\\`, `"`, `\"`, "`", "\\`", `$`, `\$`)
	assignment := func(name string) string {
		return "GATEMESH_" + strings.ToUpper(strings.ReplaceAll(name, "-", "_")) + "="
	}
	old = cmp.Or(old, "# The flags of `gatemesh up`. After a change run `systemctl restart gatemesh`.")
	lines := strings.Split(strings.TrimSuffix(old, "\n"), "\n")
	lines = slices.DeleteFunc(lines, func(line string) bool {
		ends := func(name string) bool {
			return s[name] == "" && strings.HasPrefix(strings.TrimSpace(line), assignment(name))
		}
		if strings.HasPrefix(s["join"], joinTokenPrefix) {
			return ends("key") || ends("bootstrap-expect") || ends("pool")
		}
		return s["key"] != "" && ends("join") && strings.Contains(line, joinTokenPrefix)
	})
	for _, name := range slices.Sorted(maps.Keys(s)) {
		wanted := assignment(name) + `"` + quote.Replace(s[name]) + `"`
		found := false
		for i, line := range lines {
			if strings.HasPrefix(strings.TrimSpace(line), assignment(name)) {
				lines[i] = wanted
				found = true
			}
		}
		if !found {
			lines = append(lines, wanted)
		}
	}
	return strings.Join(lines, "\n") + "\n"
}
