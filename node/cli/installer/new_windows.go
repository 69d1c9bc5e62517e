package installer

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/pelletier/go-toml/v2"
	"golang.org/x/sys/windows"

	"gatemesh/internal/fault"
	"gatemesh/internal/private"
	"gatemesh/internal/winservice"
)

// WindowsService is the gateway's service.
var WindowsService = winservice.Service{
	Name: "gatemesh", DisplayName: "gatemesh gateway", Description: "A gateway of a gatemesh cluster.",
}

// New returns the installer for this host. It returns a *fault.Error unless the process is elevated.
func New() (*Installer, error) {
	if !windows.GetCurrentProcessToken().IsElevated() {
		return nil, fault.Hintf("run this as administrator", "this user cannot manage services")
	}
	dir, err1 := WindowsService.Dir()
	programData, err2 := windows.KnownFolderPath(windows.FOLDERID_ProgramData, 0)
	if err := errors.Join(err1, err2); err != nil {
		return nil, fmt.Errorf("find the service's directories: %w", err)
	}
	m := windowsManager{
		data:     filepath.Join(programData, WindowsService.Name),
		settings: filepath.Join(dir, "settings", "gatemesh.toml"),
	}
	return &Installer{Data: m.data, Settings: m.settings, LogHint: WindowsService.LogHint(), manager: m}, nil
}

// StartCommand returns "": only systemd can start its service by a second installation.
func StartCommand() string { return "" }

type windowsManager struct{ data, settings string }

func (windowsManager) state(context.Context) (State, error) {
	switch running, err := WindowsService.Running(); {
	case errors.Is(err, winservice.ErrNotInstalled):
		return NotInstalled, nil
	case running:
		return Running, err
	case WindowsService.Failed():
		return Failed, err
	default:
		return Stopped, err
	}
}

func (m windowsManager) install(ctx context.Context, s Settings, undo *undoList) error {
	settings, err := toml.Marshal(s)
	if err != nil {
		return fmt.Errorf("encode settings: %w", err)
	}
	if err := private.MakeDir(m.data); err != nil {
		return fault.Hintf("if gatemesh did not create that directory, move it elsewhere", "%w", err)
	}
	undo.removeIfNew(filepath.Dir(filepath.Dir(m.settings)), m.data)
	program, err := WindowsService.CopyProgram()
	if err != nil {
		return fmt.Errorf("copy the program: %w", err)
	}
	undo.add(func(context.Context) error { return os.RemoveAll(filepath.Dir(m.settings)) })
	if err := private.MakeDir(filepath.Dir(m.settings)); err != nil {
		return err
	}
	if err := os.WriteFile(m.settings, settings, 0o600); err != nil {
		return err
	}
	undo.add(func(ctx context.Context) error { // add this first: Create may fail and still leave a service behind
		if err := WindowsService.Remove(ctx); !errors.Is(err, winservice.ErrNotInstalled) {
			return err
		}
		return nil
	})
	args := []string{"up", "--service", "--data", m.data, "--config", m.settings}
	if err := WindowsService.Create(ctx, program, args...); err != nil {
		return fault.Hintf(WindowsService.LogHint(), "%w", err)
	}
	return nil
}

func (m windowsManager) uninstall(ctx context.Context) error {
	if err := WindowsService.Remove(ctx); err != nil {
		return err
	}
	return os.RemoveAll(filepath.Dir(m.settings))
}
