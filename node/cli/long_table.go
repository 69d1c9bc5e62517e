package cli

import (
	"bufio"
	"bytes"
	"io"
	"slices"
	"strings"
	"unicode"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/jedib0t/go-pretty/v6/text"
)

// printLongTable is printTable for thousands of rows, without the library's copies of each cell. cells has one row after the other.
func printLongTable(w io.Writer, header, cells []string) error {
	const gap = 2
	columns := len(header)
	widths, plain := columnWidths(header, cells)
	if !plain {
		return printTable(w, rowsOf(header, columns)[0], rowsOf(cells, columns))
	}
	starts := make([]int, columns+1)
	for i, width := range widths {
		starts[i+1] = starts[i] + width + gap
	}
	shown := columns
	if room := terminalWidth(w); room > 0 && columns > fewColumns && starts[columns]-gap > room {
		for shown--; shown > fewColumns && starts[shown]+text.RuneWidth('…') > room; {
			shown--
		}
		header = append(header[:shown:shown], "…")
	}
	out, spaces := bufio.NewWriterSize(w, 64<<10), strings.Repeat(" ", starts[columns])
	line := func(row []string) {
		b := out.AvailableBuffer()
		for i, cell := range row {
			width, _ := textWidth(cell)
			b = append(append(b, cell...), spaces[:max(widths[i]-width, 0)+gap]...)
		}
		_, _ = out.Write(append(bytes.TrimRightFunc(b, unicode.IsSpace), '\n')) // Flush has the error
	}
	upper := make([]string, len(header))
	for i, name := range header {
		upper[i] = strings.ToUpper(name)
	}
	line(upper)
	for row := range slices.Chunk(cells, columns) {
		line(row[:shown])
	}
	return out.Flush()
}

// columnWidths returns false if a cell has a control character, such as a line break.
func columnWidths(header, cells []string) ([]int, bool) {
	widths := make([]int, len(header))
	for _, some := range [][]string{header, cells} {
		for i, cell := range some {
			width, plain := textWidth(cell)
			if !plain {
				return nil, false
			}
			widths[i%len(widths)] = max(widths[i%len(widths)], width)
		}
	}
	return widths, true
}

// textWidth returns how many columns of a terminal s takes, and whether it is free of control characters.
func textWidth(s string) (width int, plain bool) {
	for i := range len(s) {
		if s[i] < ' ' || s[i] > '~' {
			return text.StringWidthWithoutEscSequences(s), !strings.ContainsFunc(s, unicode.IsControl)
		}
	}
	return len(s), true
}

func rowsOf(cells []string, columns int) (rows []table.Row) {
	for some := range slices.Chunk(cells, columns) {
		row := make(table.Row, columns)
		for i, cell := range some {
			row[i] = cell
		}
		rows = append(rows, row)
	}
	return rows
}
