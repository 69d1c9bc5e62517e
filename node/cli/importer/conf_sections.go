package importer

import (
	"regexp"
	"slices"
	"strings"
)

const (
	maxLines = 1 << 20 // non-empty lines
	maxLine  = 1 << 20 // bytes
)

// section is an [Interface] or a [Peer] of a .conf file.
type section struct {
	heading  confLine
	isPeer   bool
	disabled bool       // commented out
	lines    []confLine // its settings
	comments []string   // comments on this section, the most likely name first
	// Comment lines by position.
	above  []confLine // between the last setting and the heading
	below  []string   // between the heading and the first setting
	beside []string   // at and between the settings
}

// checkText returns an error unless text is plain text.
func checkText(file, text string) error {
	switch head := text[:min(2, len(text))]; {
	case strings.HasPrefix(text, "\ufeff"):
		return refusef(lineOf(file, 1), "save it as UTF-8 without one", "the file begins with a byte order mark, which wg refuses")
	case head == "\xff\xfe" || head == "\xfe\xff" || head == "[\x00" || head == "#\x00":
		return refusef(lineOf(file, 1), "convert it: iconv -f UTF-16 -t UTF-8", "the file is in UTF-16, which wg refuses")
	case strings.Contains(text, "\x00"):
		before, _, _ := strings.Cut(text, "\x00")
		return refusef(lineOf(file, 1+strings.Count(before, "\n")), hintServerFile, "this is not text")
	}
	return nil
}

func splitLines(file, text string) (lines []confLine, err error) {
	if err := checkText(file, text); err != nil {
		return nil, err
	}
	lines = make([]confLine, 0, min(maxLines, 1+strings.Count(text, "\n")))
	number, spaced := 0, true
	for raw := range strings.Lines(text) {
		number++
		l := splitLine(number, raw)
		if l.spaced, spaced = spaced, l.code == "" && l.comment == ""; spaced {
			continue
		}
		if len(lines) == maxLines || len(raw) > maxLine {
			return nil, refusef(lineOf(file, number), hintServerFile, "too many or too long lines for a server's configuration")
		}
		lines = append(lines, l)
	}
	return lines, nil
}

// uncommented undoes the commenting-out of a line, whether done by hand or by PiVPN.
func (l confLine) uncommented() confLine {
	text, ok := strings.CutPrefix(l.comment, "#[disabled]")
	if !ok {
		text = strings.TrimLeft(l.comment, "# \t")
	}
	was := splitLine(l.number, text)
	was.spaced = l.spaced
	return was
}

var peerKeys = []string{"publickey=", "presharedkey=", "allowedips=", "endpoint=", "persistentkeepalive="}

// splitSections returns the sections of a .conf file, including peers that are commented out.
func splitSections(file, text string) (sections []*section, err error) {
	lines, err := splitLines(file, text)
	if err != nil {
		return nil, err
	}
	var live, last *section // the last active section; the last section, which may be commented out
	var comments []confLine // since the last setting
	for _, l := range lines {
		disabled := l.code == ""
		written := l
		if disabled {
			l = l.uncommented()
		}
		switch key, _ := l.setting(); {
		case key == "[peer]" || key == "[interface]" && !disabled:
			last = &section{heading: l, isPeer: key == "[peer]", disabled: disabled, above: comments}
			if sections = append(sections, last); !disabled {
				live = last
			}
		case !disabled && live == nil:
			return nil, refusef(lineOf(file, l.number), hintServerFile, "a WireGuard configuration begins with [Interface], not with this line")
		case !disabled:
			live.add(l, comments)
		case last != nil && last.disabled && slices.Contains(peerKeys, key):
			last.add(l, comments)
		default:
			written.comment = strings.TrimPrefix(written.comment, "#[disabled] ")
			comments = append(comments, written)
			continue
		}
		comments = nil
	}
	if len(sections) == 0 {
		return nil, refusef(file, hintServerFile, "there is neither an [Interface] nor a [Peer]")
	}
	assignComments(sections, comments)
	return sections, nil
}

func (s *section) add(l confLine, above []confLine) {
	if len(s.lines) == 0 {
		s.below = commentsOf(above)
	} else {
		s.beside = append(s.beside, commentsOf(above)...)
	}
	if s.lines = append(s.lines, l); l.comment != "" {
		s.beside = append(s.beside, l.comment)
	}
}

func commentsOf(lines []confLine) (comments []string) {
	for _, l := range lines {
		comments = append(comments, l.comment)
	}
	return comments
}

var (
	opensPeer = regexp.MustCompile(`^(### begin|# BEGIN_PEER|### Client) `)
	endsPeer  = regexp.MustCompile(`^(### end |# END_PEER |[#\s]*(?i:AllowedIPs)\s*=)`)
)

// assignComments assigns the comments between two sections to the section that they are adjacent to. If no empty line separates
// them from either, they go to the next section, unless the file puts names after peers: its first peer has no name above it and
// its last peer has one below.
func assignComments(sections []*section, end []confLine) {
	named := func(comments []string) bool { name, _ := nameInComments(comments); return name != "" }
	first := slices.IndexFunc(sections, func(s *section) bool { return s.isPeer })
	end = firstParagraph(end)
	namesTrail := first >= 0 && named(commentsOf(end)) && !named(commentsOf(sections[first].above))
	for _, s := range slices.Backward(sections) {
		previous := firstParagraph(s.above)
		if len(previous) == len(s.above) && !s.heading.spaced && !namesTrail {
			previous = nil
		}
		if i := slices.IndexFunc(previous, func(l confLine) bool { return opensPeer.MatchString(l.comment) }); i >= 0 {
			previous = previous[:i]
		}
		above := commentsOf(lastParagraph(s.above[len(previous):]))
		if s.heading.spaced && named(s.below) { // a heading for several peers
			above = nil
		}
		s.comments = slices.Concat([]string{s.heading.comment}, s.below, above, s.beside, commentsOf(end))
		end = previous
	}
}

// firstParagraph returns the lines before the first empty line. That may be none of them.
func firstParagraph(lines []confLine) []confLine {
	if i := slices.IndexFunc(lines, func(l confLine) bool { return l.spaced }); i >= 0 {
		return lines[:i]
	}
	return lines
}

// lastParagraph returns the lines from the last empty line or installer's marker on. Earlier lines belong to a deleted peer.
func lastParagraph(lines []confLine) []confLine {
	for i, l := range slices.Backward(lines) {
		if endsPeer.MatchString(l.comment) {
			return lines[i+1:]
		}
		if l.spaced || opensPeer.MatchString(l.comment) {
			return lines[i:]
		}
	}
	return lines
}
