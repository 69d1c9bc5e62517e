package e2e

import (
	"fmt"
	"io"
	"os"
	"os/exec"
	"regexp"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"gatemesh/internal/testenv"
)

// terminalPatience bounds each wait, so that a broken command fails the test instead of hanging.
const terminalPatience = time.Minute

// terminal is a command in a pseudo-terminal. Unlike a script's ttyin, it can wait for a prompt, and so check that
// the answer has no echo.
type terminal struct {
	t               *testing.T
	cmd             *exec.Cmd
	keyboard, inner *os.File // the two ends of the terminal
	unread          []byte   // output after the last match
}

// newTerminal returns a terminal for gatemesh with these arguments, which is not yet started.
func newTerminal(t *testing.T, args ...string) *terminal {
	term := &terminal{t: t, cmd: exec.Command("gatemesh", args...)}
	fd, err := unix.Open("/dev/ptmx", unix.O_RDWR|unix.O_NOCTTY|unix.O_CLOEXEC|unix.O_NONBLOCK, 0)
	if err != nil {
		testenv.Missing(t, "this test needs a pseudo-terminal: %v", err)
	}
	term.keyboard = os.NewFile(uintptr(fd), "terminal")
	t.Cleanup(func() { _ = term.keyboard.Close() })
	number, err := unix.IoctlGetInt(fd, unix.TIOCGPTN)
	term.must(err)
	term.must(unix.IoctlSetPointerInt(fd, unix.TIOCSPTLCK, 0))
	term.must(unix.IoctlSetWinsize(fd, unix.TIOCSWINSZ, &unix.Winsize{Row: 24, Col: 80}))
	term.inner, err = os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|unix.O_NOCTTY, 0)
	term.must(err)
	t.Cleanup(func() { _ = term.inner.Close() })
	term.cmd.Stdin, term.cmd.Stdout, term.cmd.Stderr = term.inner, term.inner, term.inner
	term.cmd.Env = append(os.Environ(), "NO_COLOR=1", "FORCE_COLOR=")
	return term
}

func (term *terminal) start() {
	term.must(term.cmd.Start())
	term.t.Cleanup(func() { _ = term.cmd.Process.Kill() })
}

func (term *terminal) must(err error) {
	term.t.Helper()
	if err != nil {
		term.t.Fatal(err)
	}
}

func (term *terminal) press(keys string) {
	_, err := io.WriteString(term.keyboard, keys)
	term.must(err)
}

// expect reads the output up to the next match of pattern, and returns the match and its groups.
func (term *terminal) expect(pattern string) []string {
	term.t.Helper()
	re := regexp.MustCompile(pattern)
	buffer := make([]byte, 4096)
	term.must(term.keyboard.SetReadDeadline(time.Now().Add(terminalPatience)))
	for !re.Match(term.unread) {
		n, err := term.keyboard.Read(buffer)
		if err != nil {
			term.t.Fatalf("no match of %q: %v; the output ends with %q", pattern, err, term.unread[max(0, len(term.unread)-2000):])
		}
		term.unread = append(term.unread, buffer[:n]...)
	}
	match := re.FindStringSubmatch(string(term.unread))
	term.unread = term.unread[re.FindIndex(term.unread)[1]:]
	return match
}

// hasMode reports whether a local mode, such as unix.ECHO, is on.
func (term *terminal) hasMode(mode uint32) bool {
	modes, err := unix.IoctlGetTermios(int(term.inner.Fd()), unix.TCGETS)
	term.must(err)
	return modes.Lflag&mode != 0
}

// checkRestored checks that the terminal is as a shell needs it.
func (term *terminal) checkRestored() {
	term.t.Helper()
	if echo, lines := term.hasMode(unix.ECHO), term.hasMode(unix.ICANON); !echo || !lines {
		term.t.Errorf("%q leaves the terminal with ECHO %t and ICANON %t, want both on", term.cmd.Args, echo, lines)
	}
}
