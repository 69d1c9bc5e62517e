package api

import (
	"fmt"
	"strings"

	"github.com/xrash/smetrics"
)

// OneLine replaces each line feed by a space.
func OneLine(text string) string { return strings.ReplaceAll(text, "\n", " ") }

// NameFew joins up to five names with commas, for a message.
func NameFew(names []string) string {
	const few = 5
	if len(names) > few {
		return strings.Join(names[:few], ", ") + ", …"
	}
	return strings.Join(names, ", ")
}

// CountDevices returns "1 device" or "2 devices".
func CountDevices(n int) string { return fmt.Sprint(n, ByNumber(n, " device", " devices")) }

// ByNumber returns one if n is 1, and many otherwise.
func ByNumber(n int, one, many string) string {
	if n == 1 {
		return one
	}
	return many
}

// Listed returns "a", "a and b", "a, b and c", "a, b and 2 more".
func Listed(names []string) string {
	switch n := len(names); {
	case n < 2:
		return strings.Join(names, "")
	case n > 3:
		return fmt.Sprintf("%s, %s and %d more", names[0], names[1], n-2)
	default:
		return strings.Join(names[:n-1], ", ") + " and " + names[n-1]
	}
}

// Nearest returns the candidate that is closest to a mistyped word, or "" if none is close.
func Nearest(word string, all []string) string {
	best, found := min(max(2, len(word)/3), len(word)/2)+1, ""
	for _, w := range all {
		if d := smetrics.WagnerFischer(word, w, 1, 1, 1); d < best {
			best, found = d, w
		}
	}
	return found
}

// DidYouMean returns a hint that suggests the Nearest word, or hint if there is none.
func DidYouMean(word string, all []string, hint string) string {
	const maxWord = 128 // the search time grows with the length
	if len(word) > maxWord {
		return hint
	}
	if near := Nearest(word, all); near != "" {
		return fmt.Sprintf("did you mean %q?", near)
	}
	return hint
}
