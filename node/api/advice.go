package api

import (
	"strings"
	"unicode"
)

// FlagAdvice says how this installation sets the flags of `gatemesh up`. A key is a flag, such as "--admin". The map is nil if the
// flags are given on the command line.
//
// A hint does not know how the gateway was installed. So a hint never names `gatemesh up`, but only the flag, and [FlagAdvice.AddTo]
// completes the hint.
type FlagAdvice map[string]string

// AddTo returns hint, followed by the advice for each flag that hint names. The same advice appears only once. A flag between
// backquotes belongs to the command there, and gets no advice.
func (a FlagAdvice) AddTo(hint string) string {
	endsWord := func(r rune) bool { return r != '-' && !unicode.IsLetter(r) }
	for i, part := range strings.Split(hint, "`") {
		if quoted := i%2 == 1; quoted {
			continue
		}
		for word := range strings.FieldsFuncSeq(part, endsWord) {
			if advice, ok := a[word]; ok && !strings.Contains(hint, advice) {
				hint += " (" + advice + ")"
			}
		}
	}
	return hint
}
