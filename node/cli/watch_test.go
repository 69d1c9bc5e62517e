package cli

import (
	"strings"
	"testing"

	"github.com/jedib0t/go-pretty/v6/table"
)

// A screen of --watch is cut to the terminal's width and height.
func TestScreen(t *testing.T) {
	got := screen("NAME  STATE\nberlin  alive\nmünchen  alive\n", 9, 24)
	want := "\x1b[HNAME  ST…\x1b[K\nberlin  …\x1b[K\nmünchen …\x1b[K\n\x1b[J"
	if got != want {
		t.Errorf("screen in 9 columns = %q, want %q", got, want)
	}
	got = screen(strings.Repeat("x\n", 100), 80, 5)
	if want := "\x1b[H" + strings.Repeat("x\x1b[K\n", 3) + "… and 97 more\x1b[K\n\x1b[J"; got != want {
		t.Errorf("screen in 5 rows = %q, want %q", got, want)
	}
}

// On a narrow terminal an ellipsis replaces the last columns.
func TestNarrowTable(t *testing.T) {
	header := table.Row{"one", "two", "three", "four", "five"}
	rows := []table.Row{{"1", "2", "3", "4", strings.Repeat("5", 30)}, {"1", "2", "3", "4", "5"}}
	for width, want := range map[int]string{
		0: "FIVE", 80: "FIVE", 30: "FOUR  …\n", 5: "THREE  …\n",
	} {
		c := &tableBuffer{width: width}
		if err := printTable(c, header, rows); err != nil {
			t.Fatalf("printTable in %d columns: %v", width, err)
		}
		if !strings.Contains(c.String(), want) {
			t.Errorf("printTable in %d columns lacks %q:\n%s", width, want, c)
		}
	}
}

// The interval after --watch is optional, and must be a sensible number.
func TestPause(t *testing.T) {
	args := joinWatch([]string{"gateway", "list", "--watch", "5", "--json", "--watch"})
	const want = "gateway list --watch=5 --json --watch"
	if got := strings.Join(args, " "); got != want {
		t.Errorf("joinWatch = %q, want %q", got, want)
	}
	for _, bad := range []string{"", "x", "0", "-1", "1e9", "NaN"} {
		if err := new(interval).Set(bad); err == nil {
			t.Errorf("interval.Set(%q) succeeded, want an error", bad)
		}
	}
}
