package command

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"strconv"
	"time"

	"github.com/urfave/cli/v2"
	"golang.org/x/term"

	"gatemesh/vpn/client"
)

// loginText describes the login in the status. It returns "" if the device needs no login.
func loginText(l *client.LoginStatus) string {
	if l == nil {
		return ""
	}
	text := "required"
	if l.Until != nil {
		text = "until " + l.Until.Local().Format(time.DateTime)
	}
	if l.Link != "" {
		text += "; log in at " + l.Link
	}
	return text
}

// linkOpener returns [client.Options.OpenLink]. The result is nil unless a person has started the client on a desktop.
func linkOpener(c *cli.Context) func(link string) error {
	opener := browserCommand(runtime.GOOS, os.Geteuid(), os.Getenv)
	if c.Bool("no-browser") || opener == nil || !term.IsTerminal(int(os.Stderr.Fd())) {
		return nil
	}
	return func(link string) error {
		// the browser outlives the client
		cmd := exec.CommandContext(context.WithoutCancel(c.Context), opener[0], append(opener[1:], link)...)
		if err := cmd.Start(); err != nil {
			return fmt.Errorf("start %s: %w", opener[0], err)
		}
		go cmd.Wait() //nolint:errcheck // only reaps the process, which may run for as long as the browser
		return nil
	}
}

// browserCommand returns the command to which a link is appended to open it, or nil if there is no desktop. It never
// starts a browser as root: under sudo, the command runs as the user who called sudo.
func browserCommand(goos string, euid int, getenv func(string) string) []string {
	command := []string{"xdg-open"}
	switch {
	case getenv("SSH_CONNECTION") != "":
		return nil
	case goos == "windows":
		return []string{"explorer.exe"} // passes the link to the user's shell, which is not elevated
	case goos == "darwin":
		command = []string{"open"}
	case getenv("DISPLAY")+getenv("WAYLAND_DISPLAY") == "":
		return nil
	}
	if euid != 0 {
		return command
	}
	uid, err := strconv.Atoi(getenv("SUDO_UID"))
	if err != nil || uid <= 0 {
		return nil
	}
	dir := fmt.Sprintf("/run/user/%d", uid)
	if goos == "linux" { // sudo has removed these variables
		command = append([]string{
			"env", "XDG_RUNTIME_DIR=" + dir, "DBUS_SESSION_BUS_ADDRESS=unix:path=" + dir + "/bus",
		}, command...)
	}
	return append([]string{"sudo", "-n", "-H", "-u", fmt.Sprintf("#%d", uid), "--"}, command...)
}
