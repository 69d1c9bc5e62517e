package cli

import (
	"fmt"
	"io"
	"sync"
	"unicode"
	"unicode/utf8"
)

// escapingWriter wraps the output of all commands. Much of that text comes from other gateways, devices and directories, so it
// replaces terminal control characters with \uXXXX, which leaves the meaning of JSON unchanged. Line feeds and tabs pass
// through; api.Client has already removed line feeds from untrusted text. It is safe for concurrent use.
type escapingWriter struct {
	w io.Writer

	mu      sync.Mutex // guards partial
	partial []byte     // incomplete UTF-8 sequence at the end of the last write
}

// Write implements [io.Writer].
func (e *escapingWriter) Write(p []byte) (int, error) {
	e.mu.Lock()
	defer e.mu.Unlock()
	var out []byte
	out, e.partial = escapeControls(append(e.partial, p...))
	if _, err := e.w.Write(out); err != nil {
		return 0, err
	}
	return len(p), nil
}

// escapeControls escapes control characters and invalid UTF-8 in text. rest is an incomplete UTF-8 sequence at its end.
func escapeControls(text []byte) (out, rest []byte) {
	out = make([]byte, 0, len(text))
	for len(text) > 0 && utf8.FullRune(text) {
		r, size := utf8.DecodeRune(text)
		if controlsTerminal(r) || r == utf8.RuneError && size == 1 {
			out = fmt.Appendf(out, `\u%04x`, r)
		} else {
			out = append(out, text[:size]...)
		}
		text = text[size:]
	}
	return out, text
}

// controlsTerminal reports whether r is in C0 or C1 (ECMA-48), is DEL, or changes the direction of text (UAX #9).
func controlsTerminal(r rune) bool {
	return unicode.IsControl(r) && r != '\n' && r != '\t' || r >= utf8.RuneSelf && unicode.Is(unicode.Bidi_Control, r)
}

// unescaped returns the writer behind w, for binary data and for this program's own control sequences.
func unescaped(w io.Writer) io.Writer {
	if e, ok := w.(*escapingWriter); ok {
		return e.w
	}
	return w
}
