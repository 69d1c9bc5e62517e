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
			t.Errorf("--%s has the variables %v", name, got)
		}
	}
}

func TestServiceSettings(t *testing.T) {
	key, file := membership.NewClusterKey().String(), filepath.Join(t.TempDir(), "key")
	if err := os.WriteFile(file, []byte(key+"\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	t.Setenv("GATEMESH_SITE", "berlin")
	data := filepath.Join(t.TempDir(), "data")
	read := func(args ...string) (got installer.Settings, err error) {
		install := &cli.Command{Name: "install", Flags: serviceFlags(), Action: func(c *cli.Context) (err error) {
			got, err = serviceSettings(c, data)
			return err
		}}
		app := &cli.App{Commands: []*cli.Command{install}, Writer: io.Discard, ErrWriter: io.Discard}
		err = app.Run(append([]string{"gatemesh", "install"}, args...))
		return got, err
	}
	got, err := read("--key", "file:"+file, "--join", "gw1,gw2", "--standby")
	if want := (installer.Settings{"key": key, "join": "gw1,gw2", "standby": "true", "site": "berlin"}); err != nil || !maps.Equal(got, want) {
		t.Errorf("got %v, %v", got, err)
	}
	unused := membership.NewClusterKey().Unused()
	if got, err := read("--key", unused); err != nil || got["key"] != unused {
		t.Errorf("with a key that may create a cluster: got %v, %v", got, err)
	}
	program, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	t.Chdir(filepath.Dir(program))
	got, err = read("--virtual-address", "192.0.2.100/24", "--virtual-address-hook", "./"+filepath.Base(program)+" eu")
	if hook := got["virtual-address-hook"]; err != nil || hook != program+" eu" {
		t.Errorf("hook %q, %v", hook, err)
	}
	if _, err := read("--dataplane", "paper"); err == nil {
		t.Error("a bad flag is accepted")
	}
	if err := os.Mkdir(data, 0o700); err != nil {
		t.Fatal(err)
	}
	earlier := savedFlags{"health": ":8080", "virtual-address": "192.0.2.1/24", "virtual-address-hook": program}
	if err := earlier.save(data); err != nil {
		t.Fatal(err)
	}
	got, err = read("--health-metrics")
	if want := (installer.Settings{"health-metrics": "true", "site": "berlin"}); err != nil || !maps.Equal(got, want) {
		t.Errorf("with saved flags: got %v, %v", got, err)
	}
	got, err = read("--site=", "--join=", "--virtual-address=", "--virtual-address-hook=")
	if want := (installer.Settings{"site": "", "join": "", "virtual-address": "", "virtual-address-hook": ""}); err != nil || !maps.Equal(got, want) {
		t.Errorf("with empty values: got %v, %v", got, err)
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
			if _, err := installAndAwait(t.Context(), s, nil, ""); s.undone != c.undone || (err != nil) != c.undone {
				t.Errorf("%s: undone is %v; %v", c.name, s.undone, err)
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
			if once, value := given.forThisStart(tc.flag), given.value(tc.flag, ""); once != want || value != want {
				t.Errorf("forThisStart is %q and value is %q, want %q", once, value, want)
			}
			if got := given.saved[tc.flag]; got != tc.want {
				t.Errorf("saved %q, want %q", got, tc.want)
			}
		})
	}
}

func TestSudoComesFirst(t *testing.T) {
	var said strings.Builder
	err := explainNotRunning(fmt.Errorf("%w: dial unix /home/anna", rpc.ErrNotRunning), "sudo gatemesh service install", true)
	report(&said, err, commandLine{})
	if !errors.Is(err, rpc.ErrNotRunning) || !strings.Contains(said.String(), "for this user\nhint: use sudo") {
		t.Errorf("without sudo:\n%s", &said)
	}
	text := installedText(new(installer.Installer), "active", nil)
	if !strings.Contains(text, "`"+asAdministrator+"gatemesh status`") {
		t.Errorf("after the installation:\n%s", text)
	}
}

func TestServiceSaysWhatGatewayWaitsFor(t *testing.T) {
	for why, want := range map[string]string{
		"the gateway is still starting":                                    "starting",
		"the gateway is still starting: it has not joined its cluster yet": "starting: it has not joined its cluster yet",
		"the gateway waits for the network of 192.0.2.1":                   "starting: the gateway waits for the network of 192.0.2.1",
	} {
		if got := startingText(why); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
