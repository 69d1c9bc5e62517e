package model

import (
	"fmt"
	"net/netip"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"
)

// FormatTime returns a time as it is stored: Unix milliseconds, or "" for the zero time.
func FormatTime(t time.Time) string {
	if t.IsZero() {
		return ""
	}
	return strconv.FormatInt(t.UnixMilli(), 10)
}

// IsPrintable reports whether a text is one line without control characters.
func IsPrintable(s string) bool {
	const joiners = "\u200c\u200d" // part of Persian words and of emoji
	return utf8.ValidString(s) && !strings.ContainsFunc(s, func(r rune) bool {
		return !unicode.IsGraphic(r) && !strings.ContainsRune(joiners, r)
	})
}

// SplitList splits a list at commas, spaces and tabs.
func SplitList(s string) []string {
	return strings.FieldsFunc(s, func(r rune) bool { return r == ',' || r == ' ' || r == '\t' })
}

func parsePrefixes(s string, limit int) (out []netip.Prefix, err error) {
	for _, f := range SplitList(s) {
		p, err := ParseHost(f)
		if err != nil {
			return nil, fmt.Errorf("%q is not a prefix such as 192.0.2.0/24", f)
		}
		out = append(out, p)
	}
	if len(out) > limit {
		return nil, fmt.Errorf("too many prefixes: %d, the limit is %d", len(out), limit)
	}
	return out, nil
}

// filter returns the elements that keep accepts, or nil if there are none.
func filter[T any](all []T, keep func(T) bool) (some []T) {
	for _, v := range all {
		if keep(v) {
			some = append(some, v)
		}
	}
	return some
}
