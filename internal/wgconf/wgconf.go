// Package wgconf splits the configuration files of wg(8) and wg-quick(8) into lines, keys and values. It rejects no
// input: the caller limits the size of the text, and interprets the lines. It also has the conventions of the files
// that gatemesh writes.
package wgconf

import (
	"cmp"
	"hash/crc32"
	"iter"
	"net/netip"
	"strings"
)

// Prefixes of the comments that name a device and its backup gateways in the device's file.
const (
	TitleComment  = "# gatemesh: "
	BackupComment = "# backup gateway "
)

// Unused holds the addresses that backup peers have as AllowedIPs. Many programs refuse a peer without AllowedIPs, or
// route everything to it, as Xray-core v1.260327.0 does. The range is reserved for benchmarks (RFC 2544).
var Unused = netip.MustParsePrefix("198.19.0.0/16")

// BackupAllowedIP returns the AllowedIPs of a device's backup peer with index i, from 0 to 2. The result depends on the
// device's public key, because wg-quick fails if another tunnel of the host has the same route.
func BackupAllowedIP(device string, i int) netip.Prefix {
	sum := crc32.ChecksumIEEE([]byte(device))
	a := Unused.Addr().As4()
	a[2] = byte(sum >> 8)
	a[3] = byte(sum)&^3 + byte(i)
	return netip.PrefixFrom(netip.AddrFrom4(a), 32)
}

// IsBackup reports whether a peer with these AllowedIPs is a backup peer: it has none, or one address in Unused.
func IsBackup(allowedIPs string) bool {
	p, _ := netip.ParsePrefix(allowedIPs)
	return allowedIPs == "" || (p.IsSingleIP() && Unused.Contains(p.Addr()))
}

// Line is a line of a file.
type Line struct {
	Number  int    // from 1
	Code    string // the text before the comment, without surrounding blanks
	Comment string // from the first #, without trailing white space
	Spaced  bool   // the line is the first one, or follows an empty line
}

// Lines yields the lines of text that have code or a comment.
func Lines(text string) iter.Seq[Line] {
	return func(yield func(Line) bool) {
		number := 0
		spaced := true
		for raw := range strings.Lines(text) {
			number++
			l := Split(raw)
			l.Number = number
			l.Spaced = spaced
			spaced = l.Code == "" && l.Comment == ""
			if !spaced && !yield(l) {
				return
			}
		}
	}
}

// Split returns a Line with the code and the comment of a single line of text.
func Split(text string) Line {
	code, _, _ := strings.Cut(text, "#")
	return Line{Code: strings.TrimFunc(code, isBlank), Comment: strings.TrimSpace(text[len(code):])}
}

// Setting splits the code as wg-quick does: at the first "=", keeping the blanks inside key and value. The key is in
// lower case. A heading such as [Peer] is a key without a value.
func (l Line) Setting() (key, value string) {
	key, value, _ = strings.Cut(l.Code, "=")
	return Lower(strings.TrimFunc(key, isBlank)), strings.TrimFunc(value, isBlank)
}

// CompactSetting splits the code as wg does, dropping all blanks. The key is in lower case and includes the "=", if
// any.
func (l Line) CompactSetting() (key, value string) {
	text := strings.Join(strings.FieldsFunc(l.Code, isBlank), "")
	end := cmp.Or(strings.IndexByte(text, '=')+1, len(text))
	return Lower(text[:end]), text[end:]
}

// List splits a value at commas and blanks. It returns no empty items.
func List(value string) []string {
	return strings.FieldsFunc(value, func(r rune) bool { return r == ',' || isBlank(r) })
}

// Lower converts only ASCII letters to lower case, as wg does.
func Lower(text string) string {
	folded := []byte(text)
	for i, c := range folded {
		if 'A' <= c && c <= 'Z' {
			folded[i] += 'a' - 'A'
		}
	}
	return string(folded)
}

// Normalize replaces no-break spaces. Mail and chat programs put them into a device's file, and wg refuses them.
func Normalize(text string) string { return strings.ReplaceAll(text, "\u00a0", " ") }

// isBlank is like isspace(3): a no-break space is not blank.
func isBlank(r rune) bool { return r == ' ' || ('\t' <= r && r <= '\r') }
