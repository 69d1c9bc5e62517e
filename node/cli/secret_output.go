package cli

import (
	"fmt"
	"os"
	"runtime"
	"slices"
	"strings"

	"github.com/urfave/cli/v2"
)

// secretPrinters are the commands that can write a secret to standard output. So can every command with --secrets.
var secretPrinters = []string{
	"api-token create", "backup", "config wg-quick", "device add", "device file", "device invite", "device rekey", "enrol-key create",
	"enrol-key print", "gateway adoption-code", "key generate", "key show", "token create", "user login-link",
	"user recovery-codes", "user setup-link",
}

// protectOutput makes a command call makeOutputPrivate first, if it prints a secret. path ends with the command.
func protectOutput(path []*cli.Command) {
	command := path[len(path)-1]
	always := slices.Contains(secretPrinters, strings.TrimPrefix(name(path), programName+" "))
	action := command.Action
	command.Action = func(c *cli.Context) error {
		if always || c.Bool("secrets") {
			makeOutputPrivate(c)
		}
		return action(c)
	}
}

// makeOutputPrivate closes standard output to other users, if it is an empty regular file: the shell has created that
// with its umask. A file with content serves another purpose too, so it keeps its mode, and gets a warning.
func makeOutputPrivate(c *cli.Context) {
	f, ok := unescaped(c.App.Writer).(*os.File)
	if !ok || runtime.GOOS == "windows" { // there a file has the access list of its directory
		return
	}
	const others = 0o077
	info, err := f.Stat()
	if err != nil || !info.Mode().IsRegular() || info.Mode().Perm()&others == 0 {
		return
	}
	if info.Size() == 0 && f.Chmod(info.Mode().Perm()&^others) == nil {
		return
	}
	fmt.Fprintf(c.App.ErrWriter, "warning: the output may hold a secret, and goes to a file with the mode %04o\n"+
		"hint: close that file to other users with `chmod 600`\n", info.Mode().Perm())
}
