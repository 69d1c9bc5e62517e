//go:build !windows

package cli

import (
	"os"

	"github.com/urfave/cli/v2"
)

// asAdministrator precedes a suggested command that reaches the service's gateway.
const asAdministrator = "sudo "

// systemData returns the data directory of the service if this user is root, and "" otherwise.
func systemData() string {
	if os.Geteuid() == 0 {
		return rootData
	}
	return ""
}

// underServiceManager returns the command unchanged, because systemd and launchd need no special flag.
func underServiceManager(up *cli.Command) *cli.Command { return up }
