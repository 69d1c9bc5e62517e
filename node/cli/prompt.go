package cli

import (
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/urfave/cli/v2"
	"golang.org/x/term"

	"gatemesh/node/api"
)

// secret describes a one-line secret that a command needs. It is read from a file, the environment or the terminal, but never
// from an argument, which every process on the machine can read.
type secret struct {
	what  string   // "password"
	env   []string // environment variables; the first that is set is used
	hint  string   // shown if the secret is missing
	twice bool     // prompt twice, for a new secret
}

const fromEnvOrAsked = "default: $%s, or a prompt"

var (
	passwordFlag = &cli.StringFlag{
		Name: "password-file", Usage: "`PATH` file with the password; " + fmt.Sprintf(fromEnvOrAsked, "GATEMESH_PASSWORD"),
	}
	password     = secret{what: "password", env: []string{"GATEMESH_PASSWORD"}, hint: "use --password-file or GATEMESH_PASSWORD"}
	newPassword  = secret{what: password.what, env: password.env, hint: password.hint, twice: true}
	oneTimeCode  = secret{what: "one-time code", env: []string{"GATEMESH_TOTP"}, hint: "use GATEMESH_TOTP, or a join token"}
	adoptionCode = secret{
		what: "adoption code", env: []string{"GATEMESH_ADOPTION_CODE"},
		hint: "use --code file:PATH or GATEMESH_ADOPTION_CODE",
	}
)

// read returns the secret. path is the file that holds it, or "".
func (s secret) read(c *cli.Context, path string) (string, error) {
	if path != "" {
		b, err := readSecretFile(strings.TrimPrefix(path, "file:"))
		if err != nil {
			return "", fmt.Errorf("read %s: %w", s.what, err)
		}
		return s.check(strings.TrimRight(b, "\r\n"), path)
	}
	for _, name := range s.env {
		if v := os.Getenv(name); v != "" {
			return s.check(v, name)
		}
	}
	fd := int(os.Stdin.Fd())
	if !term.IsTerminal(fd) {
		return "", api.Hintf(s.hint, "missing %s", s.what)
	}
	first, err := s.ask(c, fd, s.what)
	if err != nil || !s.twice {
		return first, err
	}
	second, err := s.ask(c, fd, "repeat "+s.what)
	if err == nil && first != second {
		err = fmt.Errorf("the two %ss differ", s.what)
	}
	return first, err
}

func (s secret) ask(c *cli.Context, fd int, prompt string) (string, error) {
	fmt.Fprintf(c.App.ErrWriter, "%s: ", prompt)
	b, err := term.ReadPassword(fd)
	fmt.Fprintln(c.App.ErrWriter)
	if err != nil {
		return "", fmt.Errorf("read %s: %w", s.what, err)
	}
	return s.check(string(b), "the input")
}

// check returns v if it is one line; where names its source.
func (s secret) check(v, where string) (string, error) {
	if v == "" || strings.ContainsAny(v, "\r\n") {
		return "", api.Hintf("it must be one line and not empty", "%s is not a valid %s", where, s.what)
	}
	return v, nil
}

// maxSecretFile bounds a file with a secret, in bytes.
const maxSecretFile = 64 << 10

func readSecretFile(path string) (string, error) {
	f, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer f.Close()
	b, err := io.ReadAll(io.LimitReader(f, maxSecretFile+1))
	if err == nil && len(b) > maxSecretFile {
		err = fmt.Errorf("%s is larger than %d bytes", path, maxSecretFile)
	}
	return string(b), err
}

// yesFlag skips confirm.
var yesFlag = &cli.BoolFlag{Name: "yes", Usage: "do not ask for confirmation"}

// confirm asks question and returns nil if the next line of stdin is yes. flag is the alternative for scripts, named in the
// hint.
func confirm(c *cli.Context, question, flag string) error {
	fmt.Fprintf(c.App.ErrWriter, "%s [yes/no] ", question)
	line := make(chan string, 1)
	go func() { line <- readAnswer(os.Stdin) }() // a signal doesn't interrupt the read, so the goroutine may leak until exit
	answer := ""
	select {
	case answer = <-line:
	case <-c.Done():
	}
	if !isTerminal(os.Stdin) || c.Err() != nil {
		fmt.Fprintln(c.App.ErrWriter)
	}
	switch strings.ToLower(strings.TrimSpace(answer)) {
	case "y", "yes":
		return nil
	case "":
		return api.Hintf("use "+flag, "nothing was changed: this needs a confirmation")
	}
	return errors.New("nothing was changed")
}

// readAnswer reads one line of at most 64 bytes. It does not read ahead, because further input may be for the next question.
func readAnswer(r io.Reader) string {
	var line []byte
	for b := make([]byte, 1); len(line) < 64; line = append(line, b[0]) {
		if _, err := io.ReadFull(r, b); err != nil || b[0] == '\n' {
			break
		}
	}
	return string(line)
}

func isTerminal(w io.Writer) bool {
	f, ok := unescaped(w).(*os.File)
	return ok && term.IsTerminal(int(f.Fd()))
}
