package cli

import (
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/jedib0t/go-pretty/v6/text"
	"github.com/urfave/cli/v2"
	"golang.org/x/term"
)

// watchEvery is the default interval of --watch.
const watchEvery = 2 * time.Second

// interval is the value of --watch, which may be left out.
type interval struct{ d time.Duration }

// Set implements [flag.Value]. Without a value package flag sets "true".
func (p *interval) Set(s string) error {
	if s == "true" {
		p.d = watchEvery
		return nil
	}
	f, err := strconv.ParseFloat(s, 64)
	if err != nil || !(f >= 0.1 && f <= 3600) { // also rejects NaN
		return fmt.Errorf("%q is not a number of seconds from 0.1 to 3600", s)
	}
	p.d = time.Duration(f * float64(time.Second))
	return nil
}

func (p *interval) String() string {
	if p == nil || p.d == 0 {
		return ""
	}
	return strconv.FormatFloat(p.d.Seconds(), 'g', -1, 64)
}

// IsBoolFlag lets the value be left out.
func (p *interval) IsBoolFlag() bool { return true }

const watchName = "watch"

// watchable adds --watch to a command that uses callAndPrint.
func watchable(cmd *cli.Command) *cli.Command {
	cmd.Flags = append(cmd.Flags, &cli.GenericFlag{
		Name: watchName, Usage: "`[SECONDS]` repeat at this interval, until Ctrl-C", Value: &interval{},
		DefaultText: "2",
	})
	return cmd
}

// joinWatch rewrites "--watch 5" as "--watch=5", the only form in which package flag accepts an optional value.
func joinWatch(args []string) []string {
	out := make([]string, 0, len(args))
	for i := 0; i < len(args); i++ {
		if a := args[i]; (a == "--"+watchName || a == "-"+watchName) && i+1 < len(args) {
			if _, err := strconv.ParseFloat(args[i+1], 64); err == nil {
				out = append(out, a+"="+args[i+1])
				i++
				continue
			}
		}
		out = append(out, args[i])
	}
	return out
}

// watch calls show periodically until the program is interrupted, and then returns nil.
func watch(c *cli.Context, every time.Duration, show func() error) error {
	tick := time.NewTicker(every)
	defer tick.Stop()
	for {
		if err := show(); err != nil {
			if c.Context.Err() != nil {
				return nil // the request was interrupted
			}
			return err
		}
		select {
		case <-c.Context.Done():
			return nil
		case <-tick.C:
		}
	}
}

// redraw replaces the previous table on a terminal, cropped to its size. On other writers it appends the table and an empty
// line.
func redraw(w io.Writer, table string) error {
	f, ok := unescaped(w).(*os.File)
	if !ok || !term.IsTerminal(int(f.Fd())) {
		_, err := fmt.Fprintln(w, table)
		return err
	}
	width, height, err := term.GetSize(int(f.Fd()))
	if err != nil || width < 1 {
		width, height = 80, 24
	}
	escaped, _ := escapeControls([]byte(table))
	_, err = io.WriteString(f, screen(string(escaped), width, height))
	return err
}

// screen returns the escape sequences that draw table from the top left of a terminal. Lines are cropped to fit, and the rest of
// the screen is cleared.
func screen(table string, width, height int) string {
	lines := strings.Split(strings.TrimRight(table, "\n"), "\n")
	if height = max(height-1, 1); len(lines) > height {
		more := len(lines) - height + 1
		lines = append(lines[:height-1], fmt.Sprintf("… and %d more", more))
	}
	var b strings.Builder
	b.WriteString("\x1b[H")
	for _, l := range lines {
		if text.StringWidthWithoutEscSequences(l) > width {
			l = text.Trim(l, width-1) + "…"
		}
		b.WriteString(l + "\x1b[K\n")
	}
	b.WriteString("\x1b[J")
	return b.String()
}
