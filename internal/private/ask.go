package private

import (
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"golang.org/x/term"

	"gatemesh/internal/textfile"
)

// Asked is the argument that stands for a key or a token that the program is to [Ask] for.
const Asked = "-"

// maxAnswer bounds what Ask reads from a pipe or a file, in bytes.
const maxAnswer = 64 << 10

// Ask returns a key or a token from standard input. At a terminal it writes a prompt with the secret's name, and reads
// a line without echo. Otherwise it reads to the end of the input.
func Ask(prompts io.Writer, name string) (string, error) {
	text, err := readAnswer(prompts, name)
	if err != nil {
		return "", fmt.Errorf("read the %s: %w", name, err)
	}
	if text = strings.TrimSpace(text); text == "" {
		return "", fmt.Errorf("no %s was given on standard input", name)
	}
	return text, nil
}

func readAnswer(prompts io.Writer, name string) (string, error) {
	fd := int(os.Stdin.Fd())
	if !term.IsTerminal(fd) {
		content, err := io.ReadAll(io.LimitReader(os.Stdin, maxAnswer))
		if err != nil {
			return "", err
		}
		text, err := textfile.Decode(content)
		return string(text), err
	}
	// In raw mode Ctrl-C ends the read. As a signal, which the program catches, it would leave the read waiting.
	before, err := term.MakeRaw(fd)
	if err != nil {
		return "", err
	}
	fmt.Fprintf(prompts, "%s: ", name)
	// The editor has nothing to show. It would make empty writes, which block on a terminal of gVisor.
	line, err := term.NewTerminal(struct {
		io.Reader
		io.Writer
	}{os.Stdin, io.Discard}, "").ReadPassword("")
	fmt.Fprint(prompts, "\r\n")
	if errors.Is(err, io.EOF) {
		err = nil
	}
	return line, errors.Join(err, term.Restore(fd, before))
}
