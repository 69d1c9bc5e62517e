// Package textfile turns a file that a person has saved into text.
package textfile

import (
	"bytes"
	"fmt"
	"strings"
	"unicode/utf8"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// Decode returns the text of a file in UTF-8, without a byte order mark. The file is in UTF-8, with or without a mark,
// or in UTF-16 with one, as PowerShell and Notepad write it. Line endings stay as they are, unless all of them
// are a bare "\r", which few parsers know.
//
// For any other file, Decode returns the content unchanged, and an error that says how to save the file. The error
// names a line, and quotes nothing.
func Decode(content []byte) ([]byte, error) {
	text, _, err := transform.Bytes(unicode.BOMOverride(transform.Nop), content)
	if err != nil {
		return content, err
	}
	if i := bytes.IndexByte(text, 0); i >= 0 {
		return content, fmt.Errorf("line %d has a zero byte, as in a binary file, UTF-32, "+
			"or UTF-16 without a byte order mark; save the file as text in UTF-8", lineAt(text, i))
	}
	// This finds both invalid UTF-8, and the character by which the decoder replaces invalid UTF-16. In valid UTF-8
	// that character is what the person wrote.
	if i := bytes.IndexRune(text, utf8.RuneError); i >= 0 && !utf8.Valid(content) {
		return content, fmt.Errorf("line %d has a character in an unknown encoding; save the file as UTF-8",
			lineAt(text, i))
	}
	if !bytes.Contains(text, []byte("\n")) {
		return bytes.ReplaceAll(text, []byte("\r"), []byte("\n")), nil
	}
	return text, nil
}

// UnixLines replaces the line endings of Windows, and those of a spreadsheet's formats for the Macintosh, by "\n".
func UnixLines(text string) string {
	return strings.ReplaceAll(strings.ReplaceAll(text, "\r\n", "\n"), "\r", "\n")
}

// lineAt returns the number of the line that has the byte at offset.
func lineAt(text []byte, offset int) int { return 1 + bytes.Count(text[:offset], []byte("\n")) }
