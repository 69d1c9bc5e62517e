package labtest

import (
	"fmt"
	"hash/crc32"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
)

// Stock is a build of wireguard-go, the stock client.
type Stock string

// Stock builds.
const (
	Module    Stock = "module"    // of the version in go.mod
	Debian    Stock = "debian"    // of 2022, /usr/bin/wireguard-go
	Tailscale Stock = "tailscale" // Tailscale's fork, which does not roam; at the version in clients/go.mod
	Phone     Stock = "phone"     // imitates the apps for Android and iOS; see the directory phone
)

const debianPath = "/usr/bin/wireguard-go"

// Path returns the program, building it if need be.
func (s Stock) Path() (string, error) {
	switch s {
	case Module:
		return buildModule()
	case Tailscale:
		return buildTailscale()
	case Phone:
		return buildPhone()
	case Debian:
		if _, err := os.Stat(debianPath); err != nil {
			return "", fmt.Errorf("needs Debian's package wireguard-go: %w", err)
		}
		return debianPath, nil
	}
	return "", fmt.Errorf("unknown build of wireguard-go: %q", string(s))
}

var buildModule = sync.OnceValues(func() (string, error) {
	return build("wireguard-go", "golang.zx2c4.com/wireguard")
})

var buildPhone = sync.OnceValues(func() (string, error) { return build("phone", "./node/lab/labtest/phone") })

// clientsModule holds the clients that the main module should not depend on.
const clientsModule = "node/lab/labtest/clients"

var buildTailscale = sync.OnceValues(func() (string, error) {
	return buildIn(clientsModule, "wireguard-go-tailscale", "github.com/tailscale/wireguard-go")
})

var buildXray = sync.OnceValues(func() (string, error) { return buildIn(clientsModule, "xray", "./xray") })

var buildGatemesh = sync.OnceValues(func() (string, error) {
	if program := os.Getenv("GATEMESH_LAB_PROGRAM"); program != "" {
		return program, nil
	}
	if os.Getenv("GATEMESH_LAB_RACE") != "" {
		return build("gatemesh-race", "-race", ".")
	}
	return build("gatemesh", ".")
})

// Gatemesh returns the path of the program that the labs run, building it if need be.
func Gatemesh() (string, error) { return buildGatemesh() }

// Peers builds the command bench/peers, and returns its path.
func Peers() (string, error) { return buildIn("bench/peers", "peers", ".") }

// buildNext builds a gatemesh that simulates the next version. That program speaks one more protocol version, and knows
// a kind of data that the current version does not.
var buildNext = sync.OnceValues(func() (string, error) {
	return build("gatemesh-next", "-tags", "nextversion", ".")
})

// EarlierBuild returns the path of an earlier gatemesh. The name is the path of a program, or else a commit of this
// repository in any form that Git accepts. EarlierBuild builds that commit without touching the working tree.
func EarlierBuild(name string) (string, error) {
	if info, err := os.Stat(name); err == nil && info.Mode().IsRegular() {
		return filepath.Abs(name)
	}
	out, err := exec.Command("git", "rev-parse", "--verify", "--quiet", "--end-of-options", name+"^{commit}").Output()
	if err != nil {
		return "", fmt.Errorf("%q is neither a program nor a commit: %w", name, err)
	}
	// The directory is the same for all commits, so that Go's build cache serves the packages that have not changed.
	const script = `rm -rf "$1"; mkdir "$1"; git -C "$4" archive "$2" | tar --extract --directory="$1"
		go build -C "$1" -buildvcs=false -o "$3" .`
	commit := strings.TrimSpace(string(out))
	return buildWith("gatemesh-earlier", func(root, path string) *exec.Cmd {
		return exec.Command("bash", "-eo", "pipefail", "-c", script, "bash", path+"-source", commit, path, root)
	})
}

// build builds a package of the main module or of a dependency, and returns the program's path. The program is kept in
// the user's cache directory, so that the next test run in this working tree can reuse it.
func build(name string, args ...string) (string, error) { return buildIn(".", name, args...) }

// buildIn is like build, but for the module in the given directory of the working tree.
func buildIn(module, name string, args ...string) (string, error) {
	return buildWith(name, func(root, path string) *exec.Cmd {
		cmd := exec.Command("go", append([]string{"build", "-o", path}, args...)...)
		cmd.Dir = filepath.Join(root, module)
		return cmd
	})
}

// buildWith is like build, but runs the given command. The function command gets the root of the working tree, and the
// path for the program.
func buildWith(name string, command func(root, path string) *exec.Cmd) (string, error) {
	mod, err := exec.Command("go", "env", "GOMOD").Output()
	root := filepath.Dir(strings.TrimSpace(string(mod)))
	if err != nil || root == "." || root == "/dev" {
		return "", fmt.Errorf("find module root: not in a module (%v)", err)
	}
	cache, err := os.UserCacheDir()
	if err != nil {
		return "", fmt.Errorf("find cache directory: %w", err)
	}
	// Use one directory per working tree, because several trees may be tested at the same time.
	dir := filepath.Join(cache, "gatemesh-lab", strconv.FormatUint(uint64(crc32.ChecksumIEEE([]byte(root))), 36))
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return "", fmt.Errorf("make cache directory: %w", err)
	}
	unlock, err := lock(filepath.Join(dir, name+".lock"))
	if err != nil {
		return "", fmt.Errorf("lock build: %w", err)
	}
	defer unlock()
	path := filepath.Join(dir, name)
	if out, err := command(root, path).CombinedOutput(); err != nil {
		return "", fmt.Errorf("build %s: %w\n%s", name, err, out)
	}
	return path, nil
}

// lock waits for an exclusive lock on a file. The lock keeps test processes from building the same program at once.
func lock(path string) (unlock func(), err error) {
	f, err := os.OpenFile(path, os.O_CREATE|os.O_RDWR, 0o644)
	if err != nil {
		return nil, err
	}
	if err := syscall.Flock(int(f.Fd()), syscall.LOCK_EX); err != nil {
		f.Close()
		return nil, err
	}
	return func() { f.Close() }, nil
}
