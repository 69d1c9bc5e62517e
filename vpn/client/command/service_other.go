//go:build !windows

package command

import (
	"os"

	"github.com/urfave/cli/v2"
)

const (
	rootState       = "/var/lib/" + stateName
	systemStateText = rootState + " for root"
)

// systemState returns the default state directory of root, and "" for other users.
func systemState() (string, error) {
	if os.Geteuid() == 0 {
		return rootState, nil
	}
	return "", nil
}

// withService returns connect unchanged: systemd and launchd need no special commands.
func withService(connect *cli.Command) *cli.Command { return connect }
