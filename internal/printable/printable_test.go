package printable

import (
	"testing"
	"unicode/utf8"
)

func TestReplacements(t *testing.T) {
	const s = " Büro\x1b[2J\n\u202e日本 x"
	if text, line := Text(s), Line(s, 12); Is(s) || Is("\xff") || text != " Büro?[2J ?日本 x" || line != "Büro [2J 日本" {
		t.Errorf("Text is %q, Line is %q", text, line)
	}
}

func FuzzResultsArePrintable(f *testing.F) {
	f.Add("a\x1b\n\xff\u009b b", uint8(3))
	f.Fuzz(func(t *testing.T, s string, limit uint8) {
		n := int(limit)
		if text, line := Text(s), Line(s, n); !Is(text) || !Is(line) || utf8.RuneCountInString(line) > n || Line(line, n) != line {
			t.Errorf("Text is %q, Line is %q", text, line)
		}
	})
}
