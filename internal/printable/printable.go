// Package printable makes text from outside safe to show: without characters that control a terminal or begin a new
// line.
package printable

import (
	"fmt"
	"strings"
	"unicode"
	"unicode/utf8"
)

// Is reports whether s is valid UTF-8 and has only printable characters, see [unicode.IsPrint].
func Is(s string) bool {
	return utf8.ValidString(s) && !strings.ContainsFunc(s, func(r rune) bool { return !unicode.IsPrint(r) })
}

// Text replaces each white space character in s by a space, and each other character that is not printable by "?".
func Text(s string) string {
	return strings.Map(func(r rune) rune {
		switch {
		case unicode.IsSpace(r):
			return ' '
		case !unicode.IsPrint(r):
			return '?'
		}
		return r
	}, s)
}

// Line returns the printable words of s, separated by single spaces, and cut to at most limit characters.
func Line(s string, limit int) string {
	s = strings.ToValidUTF8(s, " ")
	words := strings.FieldsFunc(s, func(r rune) bool { return r == ' ' || !unicode.IsPrint(r) })
	return strings.TrimSpace(fmt.Sprintf("%.*s", limit, strings.Join(words, " ")))
}
