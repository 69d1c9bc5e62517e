package printable

import (
	"testing"
	"unicode/utf8"
)

func TestReplacements(t *testing.T) {
	const s = " Büro\x1b[2J\n\u202e日本 x"
	for _, unsafe := range []string{s, "\xff"} {
		if Is(unsafe) {
			t.Errorf("Is(%q) = true, want false", unsafe)
		}
	}
	if got, want := Text(s), " Büro?[2J ?日本 x"; got != want {
		t.Errorf("Text(%q) = %q, want %q", s, got, want)
	}
	if got, want := Line(s, 12), "Büro [2J 日本"; got != want {
		t.Errorf("Line(%q, 12) = %q, want %q", s, got, want)
	}
}

func FuzzResultsArePrintable(f *testing.F) {
	f.Add("a\x1b\n\xff\u009b b", uint8(3))
	f.Fuzz(func(t *testing.T, s string, limit uint8) {
		n := int(limit)
		if text := Text(s); !Is(text) {
			t.Errorf("Text(%q) = %q, which is not printable", s, text)
		}
		line := Line(s, n)
		if !Is(line) {
			t.Errorf("Line(%q, %d) = %q, which is not printable", s, n, line)
		}
		if utf8.RuneCountInString(line) > n {
			t.Errorf("Line(%q, %d) = %q, which is too long", s, n, line)
		}
		if again := Line(line, n); again != line {
			t.Errorf("Line(%q, %d) = %q, want it unchanged", line, n, again)
		}
	})
}
