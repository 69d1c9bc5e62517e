//go:build !windows

package installer

import (
	"fmt"
	"os"
	"runtime"

	"gatemesh/node/api"
)

// New returns the installer for this host. It returns an *api.Error if the user is not root, or the host has no supported
// service manager.
func New() (*Installer, error) {
	if os.Geteuid() != 0 {
		return nil, api.Hintf("run this with sudo", "this user cannot manage services")
	}
	program, err := os.Executable()
	if err != nil {
		return nil, fmt.Errorf("find this program: %w", err)
	}
	switch h := (host{program: program, run: runCommand}); {
	case runtime.GOOS == "darwin":
		return newLaunchd(h), nil
	case h.exists("/run/systemd/system"): // see sd_booted(3)
		return newSystemd(h), nil
	}
	return nil, api.Hintf("have this host's service manager run `gatemesh up`", "neither systemd nor launchd runs on this host")
}
