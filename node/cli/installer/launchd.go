//go:build !windows

package installer

import (
	"context"
	"fmt"
	"strings"

	"github.com/pelletier/go-toml/v2"

	"gatemesh/packaging"
)

// These paths must match the launch daemon's plist. The daemon runs as root, so the program is not in /usr/local/bin, which an
// ordinary user may own.
const (
	daemonTarget   = "system/gatemesh"
	daemonFile     = "/Library/LaunchDaemons/gatemesh.plist"
	daemonSettings = "/etc/gatemesh.toml"
	daemonProgram  = "/Library/PrivilegedHelperTools/gatemesh"
	daemonLog      = "/var/log/gatemesh.log"
)

type launchd struct{ host }

func newLaunchd(h host) *Installer {
	return &Installer{Data: h.root + unixData, Settings: daemonSettings, LogHint: daemonLog + " has its messages", manager: launchd{h}}
}

func (d launchd) state(ctx context.Context) (State, error) {
	if !d.exists(daemonFile) {
		return NotInstalled, nil
	}
	out, _ := d.run(ctx, "launchctl", "print", daemonTarget) // fails for a job that is not loaded
	switch {
	case strings.Contains(out, "\tpid = "):
		return Running, nil
	case strings.Contains(out, "last exit code = ") && !strings.Contains(out, "last exit code = 0") && !strings.Contains(out, "never exited"):
		return Failed, nil
	}
	return Stopped, nil
}

func (d launchd) install(ctx context.Context, s Settings, undo *undoList) error {
	settings, err := toml.Marshal(s)
	if err != nil {
		return fmt.Errorf("encode settings: %w", err)
	}
	if err := d.create(daemonSettings, string(settings), 0o600, undo); err != nil {
		return err
	}
	if err := d.copyProgram(daemonProgram, undo); err != nil {
		return err
	}
	if err := d.create(daemonFile, packaging.LaunchDaemon, 0o644, undo); err != nil {
		return err
	}
	undo.add(d.stop)
	return d.step("launchctl", "bootstrap", "system", daemonFile)(ctx)
}

// stop unloads the job if it is loaded.
func (d launchd) stop(ctx context.Context) error {
	if _, err := d.run(ctx, "launchctl", "print", daemonTarget); err != nil {
		return nil
	}
	return d.step("launchctl", "bootout", daemonTarget)(ctx)
}

func (d launchd) uninstall(ctx context.Context) error {
	if err := d.stop(ctx); err != nil {
		return err
	}
	return d.remove(daemonFile, daemonSettings)
}
