package api

import (
	"fmt"

	"github.com/xrash/smetrics"
)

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
