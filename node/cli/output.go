package cli

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"slices"
	"strconv"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/jedib0t/go-pretty/v6/text"
	"github.com/urfave/cli/v2"
	"golang.org/x/term"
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

// fittingColumns returns how many columns renderTable can show within width; all of them if width is not positive.
func fittingColumns(header table.Row, rows []table.Row, width int) int {
	if width <= 0 {
		return len(header)
	}
	needed := 0 // for columns 0 to i
	for i := range header {
		widest := text.LongestLineLen(fmt.Sprint(header[i]))
		for _, r := range rows {
			if i < len(r) {
				widest = max(widest, text.LongestLineLen(fmt.Sprint(r[i])))
			}
		}
		if needed += widest; i < len(header)-1 {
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
		if f /= 1000; f < 999.5 {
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
func dash(s string) string {
	if s == "" {
		return "-"
	}
	return s
}
