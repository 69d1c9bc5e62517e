package cli

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"

	"github.com/urfave/cli/v2"

	"gatemesh/node"
	"gatemesh/node/api"
)

var socketFlag = &cli.StringFlag{
	Name: "socket", Usage: "`PATH` control socket of the gateway", EnvVars: []string{"GATEMESH_SOCKET"},
	DefaultText: "gatemesh.sock in the data directory",
}

// rootData is the data directory of a gateway that root starts.
const rootData = "/var/lib/gatemesh"

// hasRootGateway reports whether root has started a gateway here. Other users must name its socket or use sudo.
func hasRootGateway() bool {
	_, err := os.Stat(rootData)
	return err == nil && os.Geteuid() > 0
}

// defaultData returns the default data directory: the system directory for root, otherwise the user's (XDG base directory
// specification).
func defaultData() (string, error) {
	if d := systemData(); d != "" {
		return d, nil
	}
	if d := os.Getenv("XDG_DATA_HOME"); filepath.IsAbs(d) {
		return filepath.Join(d, "gatemesh"), nil
	}
	if runtime.GOOS == "windows" {
		d, err := os.UserCacheDir() // %LocalAppData%: a roaming profile would copy the keys to other machines
		return filepath.Join(d, "gatemesh"), err
	}
	if runtime.GOOS == "darwin" {
		d, err := os.UserConfigDir()
		return filepath.Join(d, "gatemesh"), err
	}
	home, err := os.UserHomeDir()
	return filepath.Join(home, ".local", "share", "gatemesh"), err
}

// dataDir returns the data directory, and whether it was set explicitly.
func dataDir(flag string) (dir string, named bool, err error) {
	if flag != "" {
		dir, err = filepath.Abs(flag)
		return dir, true, err
	}
	dir, err = defaultData()
	if err != nil {
		err = api.Hintf("name a directory with --data", "this user has no home directory")
	}
	return dir, false, err
}

// socketPath returns the path of the target gateway's control socket.
func socketPath(c *cli.Context) (string, error) {
	if s := c.String(socketFlag.Name); s != "" {
		return s, nil
	}
	dir, _, err := dataDir(os.Getenv("GATEMESH_DATA"))
	return filepath.Join(dir, node.SocketName), err
}

// ask calls f with a client of the target gateway.
func ask(c *cli.Context, f func(*api.Client) error) error {
	client, err := newClient(c)
	if err != nil {
		return err
	}
	defer client.Close()
	client.OnStored = func(s api.Stored) {
		switch {
		case s.Of <= 1:
		case s.On == 1:
			fmt.Fprintln(c.App.ErrWriter, "stored only on this gateway so far; the others get it when they are reachable")
		default: // the gateway responds once there is a second copy, so the exact count is meaningless
			fmt.Fprintln(c.App.ErrWriter, "stored and replicated")
		}
	}
	return f(client)
}

// self returns the program's name as invoked, for use in suggested commands.
func self() string {
	exe, err := os.Executable()
	switch {
	case err != nil:
		return "gatemesh"
	case strings.Contains(exe, string(filepath.Separator)+"go-build"):
		return "go run ."
	}
	if found, err := exec.LookPath("gatemesh"); err == nil {
		if a, err := filepath.EvalSymlinks(found); err == nil && a == exe {
			return "gatemesh"
		}
	}
	if filepath.Base(exe) != "gatemesh" { // a test binary, or renamed
		return "gatemesh"
	}
	return os.Args[0]
}
