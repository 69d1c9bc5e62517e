package cli

import (
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"unicode"

	"github.com/urfave/cli/v2"
	"golang.org/x/term"
	"golang.org/x/text/unicode/norm"

	"gatemesh/internal/fault"
	"gatemesh/internal/textfile"
)

// secret describes a secret that a command needs. The secret comes from the first of: the file that its flag names as
// file:PATH, its environment variable, a prompt. It never comes from an argument, which every process on the machine
// can read.
type secret struct {
	what      string // name in prompts and errors, such as "password"
	flag      string // "": there is no flag
	env       string // "": there is no environment variable
	otherwise string // another way out if the secret is missing, for the hint; may be ""
	twice     bool   // prompt twice, for a new secret
	optional  bool   // never prompt; a missing secret is ""
	multiline bool   // the secret may have several lines
	anyBytes  bool   // the secret need not be text
}

var (
	password    = secret{what: "password", flag: "password", env: "GATEMESH_PASSWORD"}
	newPassword = secret{what: password.what, flag: password.flag, env: password.env, twice: true}
	oneTimeCode = secret{what: "one-time code", env: "GATEMESH_TOTP", otherwise: "a join token"}

	passwordFlag = password.newFlag("the password")
)

// newFlag returns the flag of s, with the given description.
func (s secret) newFlag(usage string) *cli.StringFlag {
	if s.env != "" {
		usage += "; default: $" + s.env
	}
	if !s.optional {
		usage += ", or a prompt"
	}
	return &cli.StringFlag{Name: s.flag, Usage: "`file:PATH` " + usage}
}

// isGiven reports whether the flag or the environment variable of s is set.
func (s secret) isGiven(c *cli.Context) bool { return c.String(s.flag) != "" || os.Getenv(s.env) != "" }

// unlessKept returns s as an optional secret if the gateway has a stored secret that it can keep using.
func (s secret) unlessKept(kept bool) secret {
	s.optional = kept
	return s
}

// read returns the secret.
func (s secret) read(c *cli.Context) (string, error) { return s.readWith(c, c.String(s.flag)) }

// readWith is like read for a flag whose value may come from a configuration file.
func (s secret) readWith(c *cli.Context, flagValue string) (string, error) {
	content, where, err := s.content(c, flagValue)
	if err != nil || where == "" {
		return "", err
	}
	return s.decode(c, content, where)
}

// content returns the bytes that hold the secret, and the name of their source for messages. That name is "" if an
// optional secret is missing.
func (s secret) content(c *cli.Context, flagValue string) (content []byte, where string, err error) {
	path, err := s.path(flagValue)
	switch {
	case err != nil:
		return nil, "", err
	case path != "":
		content, err := readSecretBytes(path)
		if err != nil { // omit the path, which may be the secret itself
			if cause := errors.Unwrap(err); cause != nil {
				err = cause
			}
			return nil, "", fault.Hintf("use --"+s.flag+" file:PATH with a file that holds the "+s.what, "read %s: %w",
				s.what, err)
		}
		return content, path, nil
	case os.Getenv(s.env) != "":
		return []byte(os.Getenv(s.env)), s.env, nil
	case s.optional:
		return nil, "", nil
	case !term.IsTerminal(int(os.Stdin.Fd())):
		return nil, "", fault.Hintf(s.hint(), "missing %s", s.what)
	}
	answer, err := s.prompt(c)
	return []byte(answer), "the input", err
}

// decode returns the secret in content. A variable is decoded like a file, because it is often filled from one.
func (s secret) decode(c *cli.Context, content []byte, where string) (string, error) {
	text, notText := textfile.Decode(content)
	value, err := s.check(string(text), where)
	switch {
	case notText != nil && (!s.anyBytes || err != nil):
		return "", fmt.Errorf("read %s: %s: %w", s.what, where, notText)
	case notText != nil:
		fmt.Fprintf(c.App.ErrWriter, "note: %s is not UTF-8 text, so its bytes are the %s, which cannot be typed\n",
			where, s.what)
	case s.twice && unseenIn(value) != "":
		fmt.Fprintf(c.App.ErrWriter, "warning: the %s in %s has %s, and does not work without it\n",
			s.what, where, unseenIn(value))
	}
	return value, err
}

// unseenIn describes a part of a new secret that a person would not type after reading the secret, or returns "". Such
// a part is kept, because it may be meant, and because existing secrets have it.
func unseenIn(secret string) string {
	switch {
	case strings.TrimSpace(secret) != secret: // as `echo secret >file` in cmd.exe writes it
		return "a space at its start or end"
	case strings.ContainsFunc(secret, func(r rune) bool { return !unicode.IsPrint(r) }):
		return "an invisible character, such as a no-break space"
	case !norm.NFC.IsNormalString(secret):
		return "an accent as a separate character"
	}
	return ""
}

// prompt asks for the secret at the terminal.
func (s secret) prompt(c *cli.Context) (string, error) {
	first, err := s.ask(c, s.what)
	if err != nil || !s.twice {
		return first, err
	}
	second, err := s.ask(c, "repeat "+s.what)
	if err == nil && first != second {
		err = fmt.Errorf("the two %ss differ", s.what)
	}
	return first, err
}

// path returns the path in the value of the flag, or "" for an empty value. The error does not quote the value.
func (s secret) path(flagValue string) (string, error) {
	path, ok := strings.CutPrefix(flagValue, fileReference)
	if flagValue != "" && (!ok || path == "") {
		return "", usagef("--%s takes file:PATH, since other users can read a command line", s.flag)
	}
	return path, nil
}

func (s secret) hint() string {
	hint := "use " + s.env
	if s.flag != "" {
		hint = "use --" + s.flag + " file:PATH or " + s.env
	}
	if s.otherwise != "" {
		hint += ", or " + s.otherwise
	}
	return hint
}

// ask reads a line without echo. It does not use the line editor of private.Ask, which drops a passphrase's tabs.
func (s secret) ask(c *cli.Context, prompt string) (string, error) {
	fd := int(os.Stdin.Fd())
	before, err := term.GetState(fd)
	if err != nil {
		return "", fmt.Errorf("read %s: %w", s.what, err)
	}
	defer func() { _ = term.Restore(fd, before) }() // for an interrupted read; fails if the terminal is gone
	fmt.Fprintf(c.App.ErrWriter, "%s: ", prompt)
	line, err := awaitInput(c.Context, func() (string, error) {
		b, err := term.ReadPassword(fd)
		return string(b), err
	})
	fmt.Fprintln(c.App.ErrWriter)
	if err != nil {
		return "", fmt.Errorf("read %s: %w", s.what, err)
	}
	return s.check(line, "the input")
}

// check validates text, and removes the line ending of a one-line secret and the blank lines after it. The where
// argument names the source of text in the error.
func (s secret) check(text, where string) (string, error) {
	line := strings.TrimRight(text, "\r\n")
	if first, rest, ok := strings.Cut(line, "\n"); ok && strings.TrimSpace(rest) == "" {
		line = strings.TrimRight(first, "\r")
	}
	switch {
	case s.multiline && line == "":
		return "", fmt.Errorf("%s is empty", where)
	case s.multiline:
		return text, nil
	case line == "" || strings.ContainsAny(line, "\r\n"):
		return "", fault.Hintf("it must be one line and not empty", "%s is not a valid %s", where, s.what)
	}
	return line, nil
}

// maxSecretFile bounds a file with a secret, in bytes.
const maxSecretFile = 64 << 10

// readSecretFile returns the text of a file with a secret or a certificate.
func readSecretFile(path string) (string, error) {
	f, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer f.Close()
	return readSecret(f)
}

func readSecret(f *os.File) (string, error) {
	content, err := readBounded(f)
	if err != nil {
		return "", err
	}
	text, err := textfile.Decode(content)
	if err != nil {
		return "", fmt.Errorf("%s: %w", f.Name(), err)
	}
	return string(text), nil
}

// readSecretBytes is like readSecretFile, but does not decode the file.
func readSecretBytes(path string) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return readBounded(f)
}

func readBounded(f *os.File) ([]byte, error) {
	b, err := io.ReadAll(io.LimitReader(f, maxSecretFile+1))
	if err == nil && len(b) > maxSecretFile {
		err = fmt.Errorf("%s is larger than %d bytes", f.Name(), maxSecretFile)
	} else if err == nil && len(b) == 0 && f.Name() == "/dev/stdin" {
		err = errEmptyInput
	}
	return b, err
}
