package client

import (
	"context"
	"errors"
	"io/fs"
	"time"

	"gatemesh/vpn/client/control"
	"gatemesh/vpn/client/host"
)

// Values of Status.KillSwitch.
const (
	KillSwitchOn   = "on"
	KillSwitchOpen = "open" // see OpenKillSwitch
)

// MaxOpen is the longest time for which the kill switch can be opened.
const MaxOpen = time.Hour

// killSwitch returns the value for Status.KillSwitch.
func (a *Client) killSwitch(c control.Config) string {
	switch {
	case !a.options.KillSwitch && !c.KillSwitch:
		return ""
	case time.Now().Before(a.connection().outage.open):
		return KillSwitchOpen
	}
	return KillSwitchOn
}

// OpenKillSwitch makes the client behave as if it had no kill switch, until a gateway answers, or at most for the
// duration. It does nothing while the tunnel works. The status tells whether the kill switch is open.
func (a *Client) OpenKillSwitch(d time.Duration) {
	if a.killSwitch(a.store.State().Config) == "" {
		return
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if o := &a.current.outage; !o.release.IsZero() { // only during an outage
		o.release = time.Now()
		o.open = o.release.Add(min(d, MaxOpen))
		a.log.Warn("the kill switch is open until a gateway answers", "limit", min(d, MaxOpen))
		a.outageChanged.raise()
	}
}

// RequestOpen calls [Client.OpenKillSwitch] in the client that is running on a state directory, and returns that
// client's status.
func RequestOpen(ctx context.Context, dir string, d time.Duration) (Status, error) {
	return ask(ctx, dir, request{OpenKillSwitch: d})
}

// ApplyKillSwitch installs the kill switch if the state in a directory asks for it, or if force is true. It reports
// whether it did. It is meant for the boot, and neither locks nor writes the directory.
func ApplyKillSwitch(dir string, force bool) (bool, error) {
	state, _, err := (&Store{dir: dir}).read(stateFile)
	switch {
	case force || state.HasKillSwitch(): // without a state there are no routes, and everything is blocked
		return true, host.SetKillSwitch(host.Settings{Routes: state.Config.Routes, KillSwitch: true})
	case errors.Is(err, fs.ErrNotExist):
		return false, nil
	}
	return false, err
}
