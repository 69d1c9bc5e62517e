package cli

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/jedib0t/go-pretty/v6/text"
	"github.com/lmittmann/tint"
	"github.com/urfave/cli/v2"
	"golang.org/x/term"

	"gatemesh/internal/loop"
)

var jsonFlag = &cli.BoolFlag{Name: "json", Usage: "print JSON"}

// printJSON writes v as indented JSON.
func printJSON(w io.Writer, v any) error {
	e := json.NewEncoder(w)
	e.SetIndent("", "  ")
	return e.Encode(v)
}

// printTable writes rows as aligned columns without borders. On a narrow terminal it omits the last columns.
func printTable(w io.Writer, header table.Row, rows []table.Row) error {
	_, err := fmt.Fprintln(w, renderTable(header, rows, fittingColumns(header, rows, terminalWidth(w))))
	return err
}

// printList is like printTable, but prints the sentence none in place of a table without rows.
func printList(w io.Writer, none string, header table.Row, rows []table.Row) error {
	if len(rows) == 0 {
		_, err := fmt.Fprintln(w, none)
		return err
	}
	return printTable(w, header, rows)
}

// fittingColumns returns how many columns renderTable can show within width; all of them if width is not positive.
func fittingColumns(header table.Row, rows []table.Row, width int) int {
	if width <= 0 {
		return len(header)
	}
	needed := 0 // width needed for columns 0 to i
	for i := range header {
		widest := text.LongestLineLen(fmt.Sprint(header[i]))
		for _, r := range rows {
			if i < len(r) {
				widest = max(widest, text.LongestLineLen(fmt.Sprint(r[i])))
			}
		}
		needed += widest
		if i < len(header)-1 {
			needed += len(columnGap)
		}
		if sign := min(1, len(header)-1-i); i >= minColumns && needed+sign > width {
			return i
		}
	}
	return len(header)
}

const columnGap = "  "

// minColumns is the number of columns that are always printed.
const minColumns = 3

// renderTable renders the first n columns, and an ellipsis if there are more.
func renderTable(header table.Row, rows []table.Row, n int) string {
	first := func(r table.Row) table.Row { return r }
	if n < len(header) {
		header = append(slices.Clone(header[:n]), "…")
		first = func(r table.Row) table.Row { return r[:min(n, len(r))] }
	}
	t := table.NewWriter()
	t.SetStyle(table.Style{
		Box:     table.BoxStyle{PaddingRight: columnGap},
		Format:  table.FormatOptions{Header: text.FormatUpper},
		Options: table.OptionsNoBordersAndSeparators,
	})
	t.SuppressTrailingSpaces()
	t.AppendHeader(header)
	for _, r := range rows {
		t.AppendRow(first(r))
	}
	return t.Render()
}

// tableBuffer collects a table for a terminal of a known width.
type tableBuffer struct {
	bytes.Buffer
	width int
}

// terminalWidth returns the width of w in columns, or 0 if w is not a terminal.
func terminalWidth(w io.Writer) int {
	switch w := unescaped(w).(type) {
	case *tableBuffer:
		return w.width
	case *os.File:
		if width, _, err := term.GetSize(int(w.Fd())); err == nil {
			return width
		}
	}
	return 0
}

// bytesText formats a byte count with an SI unit.
func bytesText(n uint64) string {
	if n < 1000 {
		return strconv.FormatUint(n, 10) + " B"
	}
	f, unit := float64(n), ""
	for _, unit = range []string{"kB", "MB", "GB", "TB", "PB", "EB"} {
		f /= 1000
		if f < 999.5 {
			break
		}
	}
	return fmt.Sprintf("%.3g %s", f, unit)
}

// ago formats the time since t.
func ago(t *time.Time, now time.Time) string {
	if t == nil {
		return "-"
	}
	d := max(0, now.Sub(*t))
	switch {
	case d < 2*time.Minute:
		return fmt.Sprintf("%d s ago", int(d.Seconds()))
	case d < 2*time.Hour:
		return fmt.Sprintf("%d min ago", int(d.Minutes()))
	case d < 48*time.Hour:
		return fmt.Sprintf("%d h ago", int(d.Hours()))
	}
	return fmt.Sprintf("%d days ago", int(d.Hours()/24))
}

// dash returns s, or "-" if s is empty.
func dash(s string) string { return cmp.Or(s, "-") }

// escapingWriter replaces terminal control characters with \uXXXX, which does not change the meaning of JSON. It wraps
// the output of all commands, because much of that text comes from other gateways, devices and directories. Line feeds
// and tabs pass through; rpc.Client has already removed line feeds from untrusted text. An escapingWriter is safe for
// concurrent use.
type escapingWriter struct {
	w io.Writer

	mu      sync.Mutex // guards partial
	partial []byte     // incomplete UTF-8 sequence at the end of the last write
}

// Write implements [io.Writer].
func (e *escapingWriter) Write(p []byte) (int, error) {
	e.mu.Lock()
	defer e.mu.Unlock()
	var out []byte
	out, e.partial = escapeControls(append(e.partial, p...))
	if _, err := e.w.Write(out); err != nil {
		return 0, err
	}
	return len(p), nil
}

// escapeControls escapes control characters and invalid UTF-8 in text. If the text ends with an incomplete UTF-8
// sequence, that sequence is returned as the second result.
func escapeControls(text []byte) (out, rest []byte) {
	out = make([]byte, 0, len(text))
	for len(text) > 0 && utf8.FullRune(text) {
		r, size := utf8.DecodeRune(text)
		if controlsTerminal(r) || (r == utf8.RuneError && size == 1) {
			out = fmt.Appendf(out, `\u%04x`, r)
		} else {
			out = append(out, text[:size]...)
		}
		text = text[size:]
	}
	return out, text
}

// controlsTerminal reports whether r is in C0 or C1 (ECMA-48), is DEL, or changes the direction of text (UAX #9).
func controlsTerminal(r rune) bool {
	return (unicode.IsControl(r) && r != '\n' && r != '\t') ||
		(r >= utf8.RuneSelf && unicode.Is(unicode.Bidi_Control, r))
}

// unescaped returns the writer behind w, for binary data and for this program's own control sequences.
func unescaped(w io.Writer) io.Writer {
	if e, ok := w.(*escapingWriter); ok {
		return e.w
	}
	return w
}

// newLog returns a logger. The format is "text" or "json". Text logs are coloured on a terminal, unless NO_COLOR is
// set.
func newLog(w io.Writer, format string, debug bool) (*slog.Logger, error) {
	level := slog.LevelInfo
	if debug {
		level = slog.LevelDebug
	}
	switch format {
	case "json":
		return slog.New(slog.NewJSONHandler(w, &slog.HandlerOptions{Level: level})), nil
	case "text":
		if isTerminal(w) {
			return newTerminalLog(unescaped(w), level), nil
		}
		return slog.New(slog.NewTextHandler(w, &slog.HandlerOptions{Level: level})), nil
	}
	return nil, usagef("unknown log format %q; use text or json", format)
}

// newTerminalLog returns a coloured logger for w. It escapes values, because tint passes escape sequences in values
// through.
func newTerminalLog(w io.Writer, level slog.Level) *slog.Logger {
	escape := func(_ []string, a slog.Attr) slog.Attr {
		if text := fmt.Sprintf("%+v", a.Value.Any()); strings.ContainsFunc(text, controlsTerminal) {
			escaped, _ := escapeControls([]byte(text))
			a.Value = slog.StringValue(string(escaped))
		}
		return a
	}
	return slog.New(tint.NewTextHandler(w, &tint.Options{
		Level:       level,
		TimeFormat:  time.TimeOnly,
		NoColor:     os.Getenv("NO_COLOR") != "",
		ReplaceAttr: escape,
	}))
}

// watchEvery is the default interval of --watch.
const watchEvery = 2 * time.Second

// interval is the optional value of the --watch flag.
type interval struct{ d time.Duration }

// Set implements [flag.Value]. If the flag is given without a value, package flag calls Set with "true".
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
		if !loop.Wait(c.Context, nil, tick.C) {
			return nil
		}
	}
}

// redraw replaces the previous table on a terminal, cropped to its size. On other writers it appends the table and an
// empty line.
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

// screen returns the escape sequences that draw table from the top left of a terminal. Lines are cropped to fit, and
// the rest of the screen is cleared.
func screen(table string, width, height int) string {
	lines := strings.Split(strings.TrimRight(table, "\n"), "\n")
	height = max(height-1, 1)
	if len(lines) > height {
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
