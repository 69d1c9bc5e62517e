//go:build !windows

package installer

import (
	"context"
	"errors"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"gatemesh/node/internal/membership/datadir"
	"gatemesh/packaging"
)

const (
	secret       = "gmt1-secret"
	identityPath = unixData + "/" + datadir.IdentityFile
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
	h.root, h.program = t.TempDir(), filepath.Join(t.TempDir(), "gatemesh")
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

func started(context.Context) error { return nil }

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
			installed, public := h.files(t, 0), h.files(t, 0o004)
			if h.files(t, 0o001)[m.program] != "new" || !strings.Contains(installed[in.Settings], secret) {
				t.Errorf("program or settings are missing: %v", installed)
			}
			if strings.Contains(strings.Join(slices.AppendSeq(h.commands, maps.Values(public)), ""), secret) {
				t.Error("every user can read the secret")
			}
			if err := in.Install(t.Context(), nil, started); (err == nil) != (name == "systemd") || !maps.Equal(installed, h.files(t, 0)) || !h.loaded {
				t.Errorf("over a running service: %v", err)
			}
			err := in.Uninstall(t.Context())
			if state, _ := in.State(t.Context()); err != nil || state != NotInstalled || h.loaded || h.exists(in.Settings) {
				t.Errorf("uninstalled: %s, %v", state, err)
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
	in, want := newSystemd(h.host), h.files(t, 0)
	settings := Settings{"join": secret}
	err := in.Install(t.Context(), settings, started)
	want[identityPath], want[unitSettings] = "by the service", environmentFile("", settings)
	if got := h.files(t, 0); err != nil || !h.loaded || !maps.Equal(got, want) {
		t.Fatalf("installed: %v; files: %v", err, slices.Collect(maps.Keys(got)))
	}
	if err := in.Install(t.Context(), nil, started); err != nil || !maps.Equal(h.files(t, 0), want) {
		t.Errorf("installed again: %v; files: %v", err, slices.Collect(maps.Keys(h.files(t, 0))))
	}
	err = in.Uninstall(t.Context())
	delete(want, unitSettings)
	if state, _ := in.State(t.Context()); err != nil || state != NotInstalled || !maps.Equal(h.files(t, 0), want) {
		t.Errorf("uninstalled: %s, %v; files: %v", state, err, slices.Collect(maps.Keys(h.files(t, 0))))
	}
}

func TestSecondInstall(t *testing.T) {
	const restart = "systemctl restart " + unitName
	h := newFakeHost(t)
	in := newSystemd(h.host)
	install := func(s Settings, await func(context.Context) error) (restarts int, err error) {
		h.commands = nil
		err = in.Install(t.Context(), s, await)
		return strings.Count(strings.Join(h.commands, "\n"), restart), err
	}
	first := Settings{"join": secret, "site": "berlin", "name": "gw1"}
	if _, err := install(first, started); err != nil {
		t.Fatal(err)
	}
	if restarts, err := install(first, started); err != nil || restarts != 0 {
		t.Errorf("without a change: %d restarts, %v", restarts, err)
	}

	edited := h.files(t, 0)[unitSettings] + "HTTPS_PROXY=proxy\n"
	if err := errors.Join(writeFile(h.root+unitSettings, []byte(edited), 0o600), os.WriteFile(h.program, []byte("newer"), 0o700)); err != nil {
		t.Fatal(err)
	}
	before, change := h.files(t, 0), Settings{"site": "paris", "key": "k"}
	if restarts, err := install(change, ended); err == nil || restarts != 2 || !maps.Equal(before, h.files(t, 0)) {
		t.Errorf("a failed change: %d restarts, %v; files: %v", restarts, err, h.files(t, 0))
	}
	restarts, err := install(change, started)
	_, got, _ := strings.Cut(h.files(t, 0)[unitSettings], "\n")
	want := "GATEMESH_NAME=\"gw1\"\nGATEMESH_SITE=\"paris\"\nHTTPS_PROXY=proxy\nGATEMESH_KEY=\"k\"\n"
	if err != nil || restarts != 1 || got != want || h.files(t, 0o001)[unitProgram] != "newer" || h.files(t, 0o004)[unitSettings] != "" {
		t.Errorf("a change: %d restarts, %v; files: %v", restarts, err, h.files(t, 0))
	}
}

// Whichever command fails, and if the gateway ends before it has an identity, the host is as before.
func TestFailedInstallIsUndone(t *testing.T) {
	for name, m := range managers {
		for failAt := range 7 {
			h := newFakeHost(t)
			h.failAt, h.writes = failAt, "lock"
			before := h.files(t, 0)
			err := m.new(h.host).Install(t.Context(), Settings{"join": secret}, func(context.Context) error {
				h.failAt = 0
				return errors.New("the gateway has ended")
			})
			if after := h.files(t, 0); err == nil || h.loaded || !maps.Equal(before, after) {
				t.Errorf("%s, command %d: %v; loaded: %v; files: %v", name, failAt, err, h.loaded, slices.Collect(maps.Keys(after)))
			}
		}
	}
}

func ended(context.Context) error { return errors.New("the gateway has ended") }

// A gateway that fails may have been admitted already.
func TestFailedInstallKeepsIdentity(t *testing.T) {
	for name, m := range managers {
		h := newFakeHost(t)
		in := m.new(h.host)
		err := in.Install(t.Context(), nil, ended)
		if !h.exists(identityPath) || err == nil || !strings.Contains(err.Error(), in.Data) || h.loaded || h.exists(in.Settings) {
			t.Errorf("%s: %v; files: %v", name, err, slices.Collect(maps.Keys(h.files(t, 0))))
		}
		if slices.Contains(h.commands, "userdel "+unitUser) {
			t.Errorf("%s: the owner of the data is deleted", name)
		}
	}
}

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
			running = h.files(t, 0)
			return ended(ctx)
		})
		if err == nil || !strings.Contains(err.Error(), "it does not stop") || !maps.Equal(running, h.files(t, 0)) {
			t.Errorf("%s: %v; files: %v", name, err, slices.Collect(maps.Keys(h.files(t, 0))))
		}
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
		before := h.files(t, 0)
		if err := newSystemd(h.host).Install(t.Context(), nil, ended); err == nil || !maps.Equal(before, h.files(t, 0)) {
			t.Errorf("with %s: %v; files: %v", file, err, h.files(t, 0))
		}
	}
}

func TestEnvironmentFile(t *testing.T) {
	_, got, _ := strings.Cut(environmentFile("", Settings{"virtual-address-hook": `a "b" $c \d`}), "\n")
	if want := `GATEMESH_VIRTUAL_ADDRESS_HOOK="a \"b\" \$c \\d"` + "\n"; got != want {
		t.Errorf("got %s", got)
	}
}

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
			t.Errorf("%q with %v: got %q", c.old, c.s, got)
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
			t.Errorf("%+v: got %v", tt, got)
		}
	}
}

func TestStartsAtBoot(t *testing.T) {
	for state, want := range map[string]bool{"enabled": true, "enabled-runtime": false, "disabled": false} {
		h := host{run: func(context.Context, ...string) (string, error) { return "UnitFileState=" + state + "\n", nil }}
		if starts, known := newSystemd(h).StartsAtBoot(t.Context()); starts != want || !known {
			t.Errorf("%s: starts is %v, known is %v", state, starts, known)
		}
		if _, known := newLaunchd(h).StartsAtBoot(t.Context()); known {
			t.Error("launchd was not asked, and the answer is known")
		}
	}
}
