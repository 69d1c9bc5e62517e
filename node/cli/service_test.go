package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/urfave/cli/v2"

	"gatemesh/node/api/rpc"
	"gatemesh/node/cli/installer"
	"gatemesh/node/internal/membership"
)

// The unit of systemd gets its settings as variables whose names follow from those of the flags.
func TestServiceFlagsHaveVariables(t *testing.T) {
	for _, f := range serviceFlags() {
		name := f.Names()[0]
		want := env(strings.ToUpper(strings.ReplaceAll(name, "-", "_")))
		if got := f.(cli.DocGenerationFlag).GetEnvVars(); name != configFlag.Name && !slices.Equal(got, want) {
			t.Errorf("--%s has the variables %v, want %v", name, got, want)
		}
	}
}

// readServiceSettings returns the settings that `service install` with args gives a service whose data is in data.
func readServiceSettings(data string, args ...string) (got installer.Settings, err error) {
	install := &cli.Command{Name: "install", Flags: serviceFlags(), Action: func(c *cli.Context) (err error) {
		got, err = serviceSettings(c, data)
		return err
	}}
	app := &cli.App{Commands: []*cli.Command{install}, Writer: io.Discard, ErrWriter: io.Discard}
	err = app.Run(append([]string{"gatemesh", "install"}, args...))
	return got, err
}

// A service gets the flags and variables of `service install`, in a form that needs neither the files of the user nor
// the working directory.
func TestServiceSettings(t *testing.T) {
	key := membership.NewClusterKey().String()
	unusedKey := membership.NewClusterKey().Unused()
	keyFile := filepath.Join(t.TempDir(), "key")
	if err := os.WriteFile(keyFile, []byte(key+"\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	program, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	t.Chdir(filepath.Dir(program))
	t.Setenv("GATEMESH_SITE", "berlin")
	earlier := savedFlags{"health": ":8080", "virtual-address": "192.0.2.1/24", "virtual-address-hook": program}
	for _, tt := range []struct {
		name  string
		saved savedFlags // nil: there is no data directory yet
		args  []string
		want  installer.Settings
	}{
		{
			name: "key in a file",
			args: []string{"--key", "file:" + keyFile, "--join", "gw1,gw2", "--standby"},
			want: installer.Settings{"key": key, "join": "gw1,gw2", "standby": "true", "site": "berlin"},
		},
		{
			name: "key that may create a cluster",
			args: []string{"--key", unusedKey},
			want: installer.Settings{"key": unusedKey, "site": "berlin"},
		},
		{
			name: "hook with a relative path",
			args: []string{"--virtual-address", "192.0.2.100/24", "--virtual-address-hook", "./" + filepath.Base(program) + " eu"},
			want: installer.Settings{"virtual-address": "192.0.2.100/24", "virtual-address-hook": program + " eu", "site": "berlin"},
		},
		{
			name:  "flag that needs a saved flag",
			saved: earlier,
			args:  []string{"--health-metrics"},
			want:  installer.Settings{"health-metrics": "true", "site": "berlin"},
		},
		{
			name:  "empty values",
			saved: earlier,
			args:  []string{"--site=", "--join=", "--virtual-address=", "--virtual-address-hook="},
			want:  installer.Settings{"site": "", "join": "", "virtual-address": "", "virtual-address-hook": ""},
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			data := filepath.Join(t.TempDir(), "data")
			if tt.saved != nil {
				if err := errors.Join(os.Mkdir(data, 0o700), tt.saved.save(data)); err != nil {
					t.Fatal(err)
				}
			}
			got, err := readServiceSettings(data, tt.args...)
			if err != nil {
				t.Fatalf("serviceSettings(%q): %v", tt.args, err)
			}
			if !maps.Equal(got, tt.want) {
				t.Errorf("serviceSettings(%q) = %v, want %v", tt.args, got, tt.want)
			}
		})
	}
}

func TestServiceSettingsRefuseBadFlag(t *testing.T) {
	if got, err := readServiceSettings(filepath.Join(t.TempDir(), "data"), "--dataplane", "paper"); err == nil {
		t.Errorf("serviceSettings(--dataplane paper) = %v, want an error", got)
	}
}

// slowService is a service whose gateway is starting for a while after each installation.
type slowService struct {
	drain, start time.Duration // how long the gateway takes to stop, and to start
	serves       time.Time     // when the gateway has started
	undone       bool
}

func (s *slowService) Install(ctx context.Context, _ installer.Settings, await func(context.Context) error) error {
	time.Sleep(s.drain)
	s.serves = time.Now().Add(s.start)
	err := await(ctx)
	s.undone = err != nil
	return err
}

func (*slowService) State(context.Context) (installer.State, error) { return installer.Running, nil }

func (s *slowService) gateway(context.Context) (string, error) {
	if time.Now().Before(s.serves) {
		return gatewayStarting, nil
	}
	return "active", nil
}

func TestChangeIsUndoneIfGatewayKeepsStarting(t *testing.T) {
	for _, c := range []struct {
		name           string
		start          time.Duration
		served, undone bool
	}{
		{name: "served before", start: time.Hour, served: true, undone: true},
		{name: "starts in time after a long drain", start: serviceWait - time.Second, served: true},
		{name: "waited before", start: time.Hour},
	} {
		synctest.Test(t, func(t *testing.T) {
			s := &slowService{drain: serviceWait, start: c.start}
			if !c.served {
				s.serves = time.Now().Add(time.Hour)
			}
			if _, err := installAndAwait(t.Context(), s, nil, ""); (err != nil) != c.undone {
				t.Errorf("%s: installAndAwait = %v, want an error: %v", c.name, err, c.undone)
			}
			if s.undone != c.undone {
				t.Errorf("%s: the change is undone: %v, want %v", c.name, s.undone, c.undone)
			}
		})
	}
}

// Environment files often define a variable without a value.
func TestEmptyVariableIsNotSet(t *testing.T) {
	for _, tc := range []struct {
		name, flag, variable string
		args                 []string
		want                 string // "": the flag is not set
	}{
		{name: "boolean", flag: "standby"},
		{name: "boolean of an import", flag: "dry-run"},
		{name: "text", flag: "site"},
		{name: "list", flag: "virtual-address"},
		{name: "false in the variable", flag: "standby", variable: "false", want: "false"},
		{name: "false as a flag", flag: "standby", args: []string{"--standby=false"}, want: "false"},
		{name: "true as a flag", flag: "standby", args: []string{"--standby"}, want: "true"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			cmd := upCommand()
			t.Setenv(findFlag(cmd.Flags, tc.flag).(cli.DocGenerationFlag).GetEnvVars()[0], tc.variable)
			given := upSettings{file: map[string]string{tc.flag: "from the file"}, saved: savedFlags{}}
			cmd.Action = func(c *cli.Context) error { given.c = c; return nil }
			app := &cli.App{Commands: []*cli.Command{cmd}, Writer: io.Discard, ErrWriter: io.Discard}
			if err := app.Run(append([]string{"gatemesh", "up"}, tc.args...)); err != nil {
				t.Fatal(err)
			}
			want := cmp.Or(tc.want, "from the file")
			if got := given.forThisStart(tc.flag); got != want {
				t.Errorf("forThisStart(%q) = %q, want %q", tc.flag, got, want)
			}
			if got := given.value(tc.flag, ""); got != want {
				t.Errorf("value(%q) = %q, want %q", tc.flag, got, want)
			}
			if got := given.saved[tc.flag]; got != tc.want {
				t.Errorf("saved %q, want %q", got, tc.want)
			}
		})
	}
}

// Only root reaches the socket of a service, so the advice names sudo before anything else.
func TestSudoComesFirst(t *testing.T) {
	var said strings.Builder
	err := explainNotRunning(fmt.Errorf("%w: dial unix /home/anna", rpc.ErrNotRunning), "sudo gatemesh service install", true)
	report(&said, err, commandLine{})
	if !errors.Is(err, rpc.ErrNotRunning) {
		t.Errorf("explainNotRunning = %v, want it to wrap %v", err, rpc.ErrNotRunning)
	}
	wantText(t, "the error without sudo", said.String(), "for this user\nhint: use sudo")
	wantText(t, "installedText", installedText(new(installer.Installer), "active", nil), "`"+asAdministrator+"gatemesh status`")
}

func TestServiceSaysWhatGatewayWaitsFor(t *testing.T) {
	for why, want := range map[string]string{
		"the gateway is still starting":                                    "starting",
		"the gateway is still starting: it has not joined its cluster yet": "starting: it has not joined its cluster yet",
		"the gateway waits for the network of 192.0.2.1":                   "starting: the gateway waits for the network of 192.0.2.1",
	} {
		if got := startingText(why); got != want {
			t.Errorf("startingText(%q) = %q, want %q", why, got, want)
		}
	}
}
