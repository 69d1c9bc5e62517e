package command

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/urfave/cli/v2"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/windows"
	"golang.org/x/sys/windows/svc"
	"golang.org/x/sys/windows/svc/eventlog"
	"golang.org/x/sys/windows/svc/mgr"

	"gatemesh/vpn/agent"
	"gatemesh/vpn/agent/host"
)

const (
	serviceName     = "gatemesh-connect" // also the source in the event log
	systemStateText = `%ProgramFiles%\` + stateName + `\state for administrators`

	serviceTimeout = 30 * time.Second // for starting or stopping
	restartDelay   = 5 * time.Second  // after a failure
	eventLogHint   = "the Application event log has its messages, under the source " + serviceName
)

// installDir holds the service's program and state. Only administrators can create it, unlike a directory in %ProgramData%.
func installDir() (string, error) {
	dir, err := windows.KnownFolderPath(windows.FOLDERID_ProgramFiles, 0)
	return filepath.Join(dir, stateName), err
}

// systemState returns the default state directory of the service and of administrators, and "" for other users.
func systemState() (string, error) {
	if !windows.GetCurrentProcessToken().IsElevated() {
		return "", nil
	}
	dir, err := installDir()
	return filepath.Join(dir, "state"), err
}

// withService adds the flag and the subcommands for the Windows service.
func withService(connect *cli.Command) *cli.Command {
	// A replacement is complete only when a gateway has answered, so it is left to a start in the foreground.
	// installService says why there is no --state.
	installFlags := slices.DeleteFunc(slices.Clone(connect.Flags), func(f cli.Flag) bool {
		return slices.Contains([]string{"replace", "same-device", "state"}, f.Names()[0])
	})
	connect.Subcommands = append(connect.Subcommands, &cli.Command{
		Name: "install-service", Usage: "run the client as a Windows service, now and at every boot",
		ArgsUsage: connect.ArgsUsage, Flags: installFlags, Action: installService,
	}, &cli.Command{
		Name: "remove-service", Usage: "stop and remove the Windows service; the device's state stays", Action: removeService,
	})
	connect.Flags = append(connect.Flags, &cli.BoolFlag{Name: "service", Usage: "run under the service manager; install-service sets this"})
	run := connect.Action
	connect.Action = func(c *cli.Context) error {
		if !c.Bool("service") {
			return run(c)
		}
		if err := svc.Run(serviceName, service{c, run}); err != nil {
			return &agent.Error{Err: fmt.Errorf("run as a service: %w", err), Hint: "use install-service in place of --service"}
		}
		return nil
	}
	return connect
}

// service runs the client for the service manager.
type service struct {
	c   *cli.Context
	run cli.ActionFunc
}

// Execute implements svc.Handler.
func (s service) Execute(_ []string, requests <-chan svc.ChangeRequest, status chan<- svc.Status) (ownCode bool, exitCode uint32) {
	if log, err := eventlog.Open(serviceName); err == nil { // the tunnel matters more than its log
		defer log.Close()
		s.c.App.ErrWriter = eventWriter{log}
	}
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	s.c.Context = ctx
	var client errgroup.Group
	client.Go(func() error { defer stop(); return s.run(s.c) })
	status <- svc.Status{State: svc.Running, Accepts: svc.AcceptStop | svc.AcceptShutdown}
	for ctx.Err() == nil {
		select {
		case <-ctx.Done():
		case r := <-requests:
			if r.Cmd == svc.Stop || r.Cmd == svc.Shutdown {
				stop()
			} else {
				status <- r.CurrentStatus
			}
		}
	}
	status <- svc.Status{State: svc.StopPending, WaitHint: uint32(serviceTimeout.Milliseconds())}
	err := client.Wait()
	if err == nil {
		return false, 0
	}
	details := []any{"error", err}
	if advice, ok := errors.AsType[*agent.Error](err); ok {
		details = append(details, "hint", advice.Hint)
	}
	newLog(s.c).Error("the client has ended", details...)
	return true, 1
}

// eventWriter makes an event of each record of a slog.TextHandler.
type eventWriter struct{ log *eventlog.Log }

func (w eventWriter) Write(record []byte) (int, error) {
	report := w.log.Info
	switch attributes, _, _ := bytes.Cut(record, []byte(" msg=")); {
	case bytes.HasSuffix(attributes, []byte("=WARN")):
		report = w.log.Warning
	case bytes.HasSuffix(attributes, []byte("=ERROR")):
		report = w.log.Error
	}
	return len(record), report(1, string(bytes.TrimSpace(record)))
}

func connectToManager() (*mgr.Mgr, error) {
	manager, err := mgr.Connect()
	if err != nil {
		return nil, &agent.Error{Err: fmt.Errorf("cannot manage services: %w", err), Hint: "run this as administrator"}
	}
	return manager, nil
}

// installService saves the key or the file in the state directory, since every user can read a service's command line.
// It uses only the default directory: another user may have created any other, and could then read or replace the state.
func installService(c *cli.Context) error {
	if c.String("state") != "" { // before the subcommand, or from the environment
		return usagef("the service uses only the default state directory: omit --state, and unset GATEMESH_CONNECT_STATE")
	}
	if _, err := readProxyFlags(c); err != nil {
		return err
	}
	changes, err := readStateChanges(c)
	if err != nil {
		return err
	}
	dir, err := systemState()
	if err != nil {
		return err
	} else if dir == "" {
		return &agent.Error{Err: errors.New("this user cannot install a service"), Hint: "run this as administrator"}
	}
	manager, err := connectToManager()
	if err != nil {
		return err
	}
	defer manager.Disconnect()
	if existing, err := manager.OpenService(serviceName); err == nil {
		_ = existing.Close() // only a handle
		return &agent.Error{Err: errors.New("the service is installed already"), Hint: "run remove-service first; the device's state stays"}
	}
	if err := host.CheckDriver(); err != nil && !wantsProxy(c) {
		return &agent.Error{Err: err, Hint: "with --proxy " + defaultProxy + " the client needs no interface"}
	}
	store, err := agent.OpenStore(dir, changes)
	if advice, ok := errors.AsType[*agent.Error](err); ok {
		advice.Hint = strings.Replace(advice.Hint, "add --replace", "start the client once without install-service and with --replace", 1)
		advice.Hint = strings.TrimSuffix(advice.Hint, ", or name another directory with --state")
	}
	if err != nil {
		return err
	}
	_ = store.Close() // only the lock
	program, err := installProgram()
	if err != nil {
		return fmt.Errorf("copy the program: %w", err)
	}
	if err := createService(c, manager, program, serviceArguments(c, dir)); err != nil {
		return err
	}
	_, err = fmt.Fprintf(c.App.Writer, "The service %s has started. `status` tells whether it is connected.\n", serviceName)
	return err
}

// serviceArguments repeats the flags that the state does not remember.
func serviceArguments(c *cli.Context, dir string) (args []string) {
	if c.App.Command("connect") != nil { // the program is gatemesh
		args = []string{"connect"}
	}
	args = append(args, "--service", "--state", dir)
	if !wantsProxy(c) {
		args = append(args, "--interface", c.String("interface")) // so that a failure is not hidden by starting the proxy
	}
	if c.IsSet("proxy") {
		args = append(args, "--proxy", c.String("proxy"))
	}
	for _, forward := range c.StringSlice("forward") {
		args = append(args, "--forward", forward)
	}
	if c.Bool("debug") {
		args = append(args, "--debug")
	}
	return args
}

// installProgram copies this program and the driver beside it to installDir, and returns the program's new path. The
// service runs as the system, so other users must not be able to replace these files.
func installProgram() (string, error) {
	program, err := os.Executable()
	if err != nil {
		return "", err
	}
	dir, err := installDir()
	if err == nil {
		err = os.MkdirAll(dir, 0o755)
	}
	if err != nil {
		return "", err
	}
	for _, name := range []string{filepath.Base(program), host.DriverFile} {
		content, err := os.ReadFile(filepath.Join(filepath.Dir(program), name))
		if installed, _ := os.ReadFile(filepath.Join(dir, name)); err == nil && !bytes.Equal(content, installed) {
			err = os.WriteFile(filepath.Join(dir, name), content, 0o755)
		}
		if err != nil && (name != host.DriverFile || !errors.Is(err, fs.ErrNotExist)) {
			return "", err
		}
	}
	return filepath.Join(dir, filepath.Base(program)), nil
}

// createService creates and starts the service. After an error there is no service.
func createService(c *cli.Context, manager *mgr.Mgr, program string, args []string) error {
	s, err := manager.CreateService(serviceName, program, mgr.Config{
		DisplayName: "gatemesh client", Description: "Keeps this device connected to its gatemesh cluster.",
		StartType: mgr.StartAutomatic, ErrorControl: mgr.ErrorNormal,
	}, args...)
	if err != nil {
		return fmt.Errorf("create the service: %w", err)
	}
	defer s.Close()
	_ = eventlog.InstallAsEventCreate(serviceName, eventlog.Info|eventlog.Warning|eventlog.Error) // it may exist already
	const neverReset = windows.INFINITE
	err = s.SetRecoveryActions([]mgr.RecoveryAction{{Type: mgr.ServiceRestart, Delay: restartDelay}}, neverReset)
	if err == nil {
		err = s.SetRecoveryActionsOnNonCrashFailures(true)
	}
	if err != nil {
		newLog(c).Warn("the service may not be restarted after a failure", "error", err)
	}
	if err = s.Start(); err == nil {
		err = awaitState(c.Context, s, svc.Running)
	}
	if err != nil {
		return &agent.Error{Err: errors.Join(fmt.Errorf("start the service: %w", err), s.Delete()), Hint: eventLogHint}
	}
	return nil
}

// awaitState waits for a state of the service. svc.Running must last for 2 s, since a client that cannot open its
// interface or its port usually ends within that time.
func awaitState(ctx context.Context, s *mgr.Service, want svc.State) error {
	ctx, cancel := context.WithTimeout(ctx, serviceTimeout)
	defer cancel()
	for running := time.Now(); ctx.Err() == nil; time.Sleep(100 * time.Millisecond) {
		switch status, err := s.Query(); {
		case err != nil:
			return err
		case status.State == want && (want != svc.Running || time.Since(running) > 2*time.Second):
			return nil
		case status.State == svc.Stopped:
			return errors.New("the client has ended")
		case status.State != svc.Running:
			running = time.Now()
		}
	}
	return ctx.Err()
}

func removeService(c *cli.Context) error {
	if c.NArg() > 0 {
		return usagef("unexpected argument %q", c.Args().First())
	}
	manager, err := connectToManager()
	if err != nil {
		return err
	}
	defer manager.Disconnect()
	s, err := manager.OpenService(serviceName)
	if errors.Is(err, windows.ERROR_SERVICE_DOES_NOT_EXIST) {
		return &agent.Error{Err: errors.New("the service is not installed"), Hint: "install-service installs it"}
	} else if err != nil {
		return fmt.Errorf("open the service: %w", err)
	}
	defer s.Close()
	_, _ = s.Control(svc.Stop) // it may have stopped, or be stopping
	if err := awaitState(c.Context, s, svc.Stopped); err != nil {
		return &agent.Error{Err: fmt.Errorf("stop the service: %w", err), Hint: eventLogHint}
	}
	if err := s.Delete(); err != nil {
		return fmt.Errorf("remove the service: %w", err)
	}
	_ = eventlog.Remove(serviceName) // a source that remains does no harm
	_, err = fmt.Fprintf(c.App.Writer, "The service %s is removed. The copy of the program and the device's state stay.\n", serviceName)
	return err
}
