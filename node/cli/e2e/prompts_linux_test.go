package e2e

import (
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// awaitSecretPrompt starts a command, and waits until it asks for a secret without echo.
func awaitSecretPrompt(t *testing.T, prompt string, args ...string) *terminal {
	t.Helper()
	term := newTerminal(t, args...)
	term.start()
	term.expect(prompt + ": ")
	for began := time.Now(); term.hasMode(unix.ECHO); time.Sleep(10 * time.Millisecond) {
		if time.Since(began) > terminalPatience {
			t.Fatalf("gatemesh %q asks for the %s with echo, want none", args, prompt)
		}
	}
	return term
}

// checkFails checks that the command exits with status 1, and restores the terminal.
func (term *terminal) checkFails() {
	term.t.Helper()
	if err := term.cmd.Wait(); term.cmd.ProcessState.ExitCode() != 1 {
		term.t.Errorf("%q ends with %v, want the exit status 1", term.cmd.Args, err)
	}
	term.checkRestored()
}

func TestKeyPromptHidesTheAnswer(t *testing.T) {
	t.Parallel()
	key, err := exec.Command("gatemesh", "key", "generate").Output()
	if err != nil {
		t.Fatal(err)
	}
	taken, err := net.ListenPacket("udp", ":0") // so that no gateway starts
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	_, port, _ := net.SplitHostPort(taken.LocalAddr().String()) // a socket's address has a port
	mesh, err := freePort()
	if err != nil {
		t.Fatal(err)
	}
	for answer, want := range map[string]string{
		strings.TrimSpace(string(key)): "UDP port .* is not free",
		"correct-horse-battery":        "the input is not a cluster key",
	} {
		dir, err := os.MkdirTemp("", "gm") // a unix socket's path is short
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = os.RemoveAll(dir) })
		term := awaitSecretPrompt(t, "cluster key", "up", "--data", dir, "--socket", filepath.Join(dir, "s"),
			"--dataplane", "userspace", "--admin", "off", "--listen", ":"+port, "--mesh", "127.0.0.1:"+mesh, "--key", "-")
		term.press(answer + "\r")
		if shown := term.expect("(?s).*" + want)[0]; strings.Contains(shown, answer) || strings.Contains(shown, "process list") {
			t.Errorf("up --key - shows %q, want neither the answer nor a warning about the process list", shown)
		}
		term.checkFails()
	}
}

func TestInterruptEndsAPassphrasePrompt(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(t.TempDir(), "data")
	term := awaitSecretPrompt(t, "passphrase", "restore", "--data", dir, "node/cli/e2e/testdata/compatibility/0.2.0/backup.age")
	term.must(term.cmd.Process.Signal(os.Interrupt))
	term.expect("read passphrase: interrupted")
	term.checkFails()
}
