//go:build !windows

package installer

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"gatemesh/node/internal/membership/datadir"
	"gatemesh/packaging"
)

const (
	secret       = "gmt1-secret"
	identityPath = unixData + "/" + datadir.IdentityFile
)

// Permissions by which fakeHost.files selects.
const (
	anyMode         fs.FileMode = 0
	worldReadable   fs.FileMode = 0o004
	worldExecutable fs.FileMode = 0o001
)

// fakeHost has files in a temporary directory, and a service manager whose command number failAt fails.
type fakeHost struct {
	host
	commands []string
	failAt   int
	loaded   bool
	writes   string // the file that the service writes into its data directory
}

func newFakeHost(t *testing.T) *fakeHost {
	h := &fakeHost{writes: datadir.IdentityFile}
	h.root = t.TempDir()
	h.program = filepath.Join(t.TempDir(), "gatemesh")
	if err := errors.Join(os.WriteFile(h.program, []byte("new"), 0o700), writeFile(h.root+unitProgram, []byte("old"), 0o755)); err != nil {
		t.Fatal(err)
	}
	h.run = func(_ context.Context, command ...string) (string, error) {
		line := strings.Join(command, " ")
		h.commands = append(h.commands, line)
		switch verb := command[1]; {
		case len(h.commands) == h.failAt, command[0] == "id", command[0] == "stat" && !h.exists(unixData), verb == "print" && !h.loaded:
			return "", errors.New(line + " failed")
		case verb == "enable", verb == "bootstrap":
			h.loaded = true
			return "", writeFile(h.root+unixData+"/"+h.writes, []byte("by the service"), 0o600)
		case verb == "disable", verb == "bootout":
			h.loaded = false
		case verb == "show" && h.exists(packageUnit) && !h.loaded:
			return "LoadState=loaded\nActiveState=inactive\nUnitFileState=disabled\n", nil
		case verb == "show" && !h.exists(unitFile) && !h.exists(packageUnit):
			return "LoadState=not-found\n", nil
		}
		return "\tpid = 7\n", nil
	}
	return h
}

// files returns the contents of the files, by path, that have at least the permissions of mode.
func (h *fakeHost) files(t *testing.T, mode fs.FileMode) map[string]string {
	all := map[string]string{}
	err := filepath.Walk(h.root, func(path string, info fs.FileInfo, err error) error {
		if err != nil || info.IsDir() || info.Mode()&mode != mode {
			return err
		}
		b, err := os.ReadFile(path)
		all[strings.TrimPrefix(path, h.root)] = string(b)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return all
}

// wantFiles fails unless the host has exactly the files of want after a step.
func (h *fakeHost) wantFiles(t *testing.T, step string, want map[string]string) {
	t.Helper()
	if diff := cmp.Diff(want, h.files(t, anyMode)); diff != "" {
		t.Errorf("the files after %s (-want +got):\n%s", step, diff)
	}
}

// wantLoaded fails unless the service manager has loaded or unloaded the service after a step.
func (h *fakeHost) wantLoaded(t *testing.T, step string, want bool) {
	t.Helper()
	if h.loaded != want {
		t.Errorf("after %s the service is loaded: %v, want %v", step, h.loaded, want)
	}
}

// uninstall removes the service, and fails unless the installer then finds none.
func uninstall(t *testing.T, in *Installer) {
	t.Helper()
	if err := in.Uninstall(t.Context()); err != nil {
		t.Errorf("Uninstall: %v", err)
	}
	if state, _ := in.State(t.Context()); state != NotInstalled {
		t.Errorf("State after Uninstall = %s, want %s", state, NotInstalled)
	}
}

// started and ended are the two outcomes of Install's wait for the gateway.
func started(context.Context) error { return nil }
func ended(context.Context) error   { return errors.New("the gateway has ended") }

var managers = map[string]struct {
	new                  func(host) *Installer
	description, program string
}{
	"systemd": {newSystemd, localUnit(), unitProgram},
	"launchd": {newLaunchd, packaging.LaunchDaemon, daemonProgram},
}

func TestInstall(t *testing.T) {
	for name, m := range managers {
		t.Run(name, func(t *testing.T) {
			h := newFakeHost(t)
			in := m.new(h.host)
			if err := in.Install(t.Context(), Settings{"join": secret}, started); err != nil {
				t.Fatal(err)
			}
			for _, path := range []string{m.program, in.Settings, unixData} {
				if !strings.Contains(m.description, path) {
					t.Errorf("the service does not use %s", path)
				}
			}
			installed := h.files(t, anyMode)
			if got := h.files(t, worldExecutable)[m.program]; got != "new" {
				t.Errorf("the executable %s has %q, want the new program", m.program, got)
			}
			if got := installed[in.Settings]; !strings.Contains(got, secret) {
				t.Errorf("%s has %q, want the join token in it", in.Settings, got)
			}
			public := slices.AppendSeq(h.commands, maps.Values(h.files(t, worldReadable)))
			if strings.Contains(strings.Join(public, ""), secret) {
				t.Error("every user can read the secret")
			}

			// Only systemd can install over a running service.
			err := in.Install(t.Context(), nil, started)
			if want := name == "systemd"; (err == nil) != want {
				t.Errorf("a second Install = %v, want success: %v", err, want)
			}
			h.wantFiles(t, "a second Install", installed)
			h.wantLoaded(t, "a second Install", true)

			uninstall(t, in)
			h.wantLoaded(t, "Uninstall", false)
			if h.exists(in.Settings) {
				t.Errorf("Uninstall has left %s", in.Settings)
			}
			if !h.exists(identityPath) {
				t.Error("the data is gone")
			}
		})
	}
}

// A copy of the unit or of the program would hide those of the package, and the package's upgrades.
func TestInstallUsesPackage(t *testing.T) {
	h := newFakeHost(t)
	if err := writeFile(h.root+packageUnit, []byte(packaging.SystemdUnit), 0o644); err != nil {
		t.Fatal(err)
	}
	in := newSystemd(h.host)
	settings := Settings{"join": secret}
	want := h.files(t, anyMode)
	want[identityPath] = "by the service"
	want[unitSettings] = environmentFile("", settings)
	if err := in.Install(t.Context(), settings, started); err != nil {
		t.Fatalf("Install: %v", err)
	}
	h.wantLoaded(t, "Install", true)
	h.wantFiles(t, "Install", want)

	if err := in.Install(t.Context(), nil, started); err != nil {
		t.Errorf("a second Install: %v", err)
	}
	h.wantFiles(t, "a second Install", want)

	uninstall(t, in)
	delete(want, unitSettings)
	h.wantFiles(t, "Uninstall", want)
}

// A second installation restarts the service only for a change, and keeps the settings that were added by hand.
func TestSecondInstall(t *testing.T) {
	const restart = "systemctl restart " + unitName
	h := newFakeHost(t)
	in := newSystemd(h.host)
	install := func(s Settings, await func(context.Context) error) error {
		h.commands = nil
		return in.Install(t.Context(), s, await)
	}
	wantRestarts := func(step string, want int) {
		t.Helper()
		if got := strings.Count(strings.Join(h.commands, "\n"), restart); got != want {
			t.Errorf("%s restarts the service %d times, want %d", step, got, want)
		}
	}
	first := Settings{"join": secret, "site": "berlin", "name": "gw1"}
	for range 2 {
		if err := install(first, started); err != nil {
			t.Fatalf("Install: %v", err)
		}
	}
	wantRestarts("Install without a change", 0)

	// A change with which the gateway does not start is undone.
	edited := h.files(t, anyMode)[unitSettings] + "HTTPS_PROXY=proxy\n"
	if err := errors.Join(writeFile(h.root+unitSettings, []byte(edited), 0o600), os.WriteFile(h.program, []byte("newer"), 0o700)); err != nil {
		t.Fatal(err)
	}
	before := h.files(t, anyMode)
	change := Settings{"site": "paris", "key": "k"}
	if install(change, ended) == nil {
		t.Error("Install succeeded although the gateway has ended")
	}
	wantRestarts("a failed change", 2)
	h.wantFiles(t, "a failed change", before)

	// The same change succeeds.
	if err := install(change, started); err != nil {
		t.Fatalf("Install with a change: %v", err)
	}
	wantRestarts("a change", 1)
	_, got, _ := strings.Cut(h.files(t, anyMode)[unitSettings], "\n")
	if want := "GATEMESH_NAME=\"gw1\"\nGATEMESH_SITE=\"paris\"\nHTTPS_PROXY=proxy\nGATEMESH_KEY=\"k\"\n"; got != want {
		t.Errorf("%s has %q, want %q", unitSettings, got, want)
	}
	if got := h.files(t, worldExecutable)[unitProgram]; got != "newer" {
		t.Errorf("the executable %s has %q, want the newer program", unitProgram, got)
	}
	if h.files(t, worldReadable)[unitSettings] != "" {
		t.Errorf("every user can read %s", unitSettings)
	}
}

// Whichever command fails, and if the gateway ends before it has an identity, the host is as before.
func TestFailedInstallIsUndone(t *testing.T) {
	for name, m := range managers {
		for failAt := range 7 {
			h := newFakeHost(t)
			h.failAt = failAt
			h.writes = "lock"
			before := h.files(t, anyMode)
			err := m.new(h.host).Install(t.Context(), Settings{"join": secret}, func(context.Context) error {
				h.failAt = 0
				return errors.New("the gateway has ended")
			})
			step := fmt.Sprintf("Install with %s, whose command %d fails,", name, failAt)
			if err == nil {
				t.Errorf("%s succeeded, want an error", step)
			}
			h.wantLoaded(t, step, false)
			h.wantFiles(t, step, before)
		}
	}
}

// A gateway that fails may have been admitted already.
func TestFailedInstallKeepsIdentity(t *testing.T) {
	for name, m := range managers {
		h := newFakeHost(t)
		in := m.new(h.host)
		err := in.Install(t.Context(), nil, ended)
		if err == nil || !strings.Contains(err.Error(), in.Data) {
			t.Errorf("%s: Install = %v, want an error that names %s", name, err, in.Data)
		}
		if !h.exists(identityPath) {
			t.Errorf("%s: the identity is deleted", name)
		}
		if h.exists(in.Settings) {
			t.Errorf("%s: the failed Install has left %s", name, in.Settings)
		}
		h.wantLoaded(t, "a failed Install with "+name, false)
		if slices.Contains(h.commands, "userdel "+unitUser) {
			t.Errorf("%s: the owner of the data is deleted", name)
		}
	}
}

// A service that cannot be stopped still needs its files.
func TestUndoEndsIfStopFails(t *testing.T) {
	for name, m := range managers {
		h := newFakeHost(t)
		run := h.run
		h.run = func(ctx context.Context, command ...string) (string, error) {
			if command[1] == "disable" || command[1] == "bootout" {
				return "", errors.New("it does not stop")
			}
			return run(ctx, command...)
		}
		var running map[string]string
		err := m.new(h.host).Install(t.Context(), nil, func(ctx context.Context) error {
			running = h.files(t, anyMode)
			return ended(ctx)
		})
		if err == nil || !strings.Contains(err.Error(), "it does not stop") {
			t.Errorf("%s: Install = %v, want the error of the command that stops the service", name, err)
		}
		h.wantFiles(t, "a failed stop with "+name, running)
	}
}

// The saved flags can name a command, which root would run after it has got the directory back.
func TestUndoRestoresSavedFlags(t *testing.T) {
	for _, file := range []string{datadir.FlagsFile, datadir.IdentityFile} {
		h := newFakeHost(t)
		h.writes = datadir.FlagsFile
		if err := writeFile(h.root+unixData+"/"+file, []byte("by root"), 0o600); err != nil {
			t.Fatal(err)
		}
		before := h.files(t, anyMode)
		if err := newSystemd(h.host).Install(t.Context(), nil, ended); err == nil {
			t.Errorf("with %s: Install succeeded although the gateway has ended", file)
		}
		h.wantFiles(t, "a failed Install over "+file, before)
	}
}

func TestEnvironmentFile(t *testing.T) {
	_, got, _ := strings.Cut(environmentFile("", Settings{"virtual-address-hook": `a "b" $c \d`}), "\n")
	if want := `GATEMESH_VIRTUAL_ADDRESS_HOOK="a \"b\" \$c \\d"` + "\n"; got != want {
		t.Errorf("environmentFile = %s, want %s", got, want)
	}
}

// A join token replaces the settings of a join by key, and a key replaces a join token.
func TestEnvironmentFileLeadsToOneCluster(t *testing.T) {
	const byKey = "GATEMESH_KEY=old\n GATEMESH_JOIN=gw1\nGATEMESH_BOOTSTRAP_EXPECT=3\n"
	for _, c := range []struct {
		old  string
		s    Settings
		want string
	}{
		{byKey, Settings{"join": secret}, `GATEMESH_JOIN="` + secret + "\"\n"},
		{byKey, Settings{"key": "new"}, strings.Replace(byKey, "old", `"new"`, 1)},
		{" GATEMESH_JOIN=" + secret + "\n", Settings{"key": "new"}, "GATEMESH_KEY=\"new\"\n"},
	} {
		if got := environmentFile(c.old, c.s); got != c.want {
			t.Errorf("environmentFile(%q, %v) = %q, want %q", c.old, c.s, got, c.want)
		}
	}
}

func TestRunsIn(t *testing.T) {
	h := newFakeHost(t)
	if err := os.MkdirAll(h.root+unixData, 0o700); err != nil {
		t.Fatal(err)
	}
	for _, tt := range []struct {
		dir, state string
		want       bool
	}{
		{unixData, "active", true},
		{"/", "active", false},      // a second gateway beside the service
		{unixData, "failed", false}, // the gateway was started by hand
	} {
		h.run = func(context.Context, ...string) (string, error) {
			return "LoadState=loaded\nActiveState=" + tt.state + "\n", nil
		}
		if got := newSystemd(h.host).RunsIn(t.Context(), h.root+tt.dir); got != tt.want {
			t.Errorf("RunsIn(%q) with the unit %s = %v, want %v", tt.dir, tt.state, got, tt.want)
		}
	}
}

func TestStartsAtBoot(t *testing.T) {
	for state, want := range map[string]bool{"enabled": true, "enabled-runtime": false, "disabled": false} {
		h := host{run: func(context.Context, ...string) (string, error) { return "UnitFileState=" + state + "\n", nil }}
		if starts, known := newSystemd(h).StartsAtBoot(t.Context()); starts != want || !known {
			t.Errorf("StartsAtBoot with the unit %s = %v, %v; want %v, true", state, starts, known, want)
		}
		if _, known := newLaunchd(h).StartsAtBoot(t.Context()); known {
			t.Error("launchd was not asked, and the answer is known")
		}
	}
}
