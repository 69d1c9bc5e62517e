package importer

import (
	"regexp"
	"strings"
)

// iniSection is a section of a networkd or NetworkManager file. Unlike in wg's files, case and blanks are significant, and
// comments must be on their own lines.
type iniSection struct {
	*section
	file, name string
}

// iniSetting is a line of an [iniSection].
type iniSetting struct{ where, key, value string }

func (s iniSection) where() string { return lineOf(s.file, s.heading.number) }

func (s iniSection) settings(yield func(iniSetting) bool) {
	for _, l := range s.lines {
		key, value, _ := strings.Cut(l.code, "=")
		if !yield(iniSetting{lineOf(s.file, l.number), strings.TrimSpace(key), strings.TrimSpace(value)}) {
			return
		}
	}
}

// ini holds the sections of a file and its drop-ins.
type ini []iniSection

// all returns every setting of key in the sections called name.
func (f ini) all(name, key string) (found []iniSetting) {
	for _, s := range f {
		if s.name != name {
			continue
		}
		for setting := range s.settings {
			if setting.key == key {
				found = append(found, setting)
			}
		}
	}
	return found
}

// last returns the last, and thus effective, setting of key, or the zero value.
func (f ini) last(name, key string) (last iniSetting) {
	if all := f.all(name, key); len(all) > 0 {
		last = all[len(all)-1]
	}
	return last
}

// at returns the value of s, and attributes subsequent errors to its line.
func (r *record) at(s iniSetting) string {
	if s.where != "" {
		r.where = s.where
	}
	return s.value
}

var networkdPeerSetting = regexp.MustCompile(`^((Public|Preshared)Key(File)?|AllowedIPs|Endpoint|PersistentKeepalive|RouteTable|RouteMetric)\s*=`)

// readINI returns the sections of a file, including [WireGuardPeer] sections that are commented out.
func (b *builder) readINI(path string) (f ini, err error) {
	lines, err := b.readINILines(path)
	var sections []*section
	var live, last *section // as in splitSections
	var comments []confLine
	for _, l := range lines {
		written, disabled := l, l.code == ""
		if disabled {
			l.code, l.comment = strings.TrimLeft(l.comment, "#; \t"), ""
		}
		switch isPeer := l.code == "[WireGuardPeer]"; {
		case isPeer || !disabled && l.code[0] == '[' && strings.HasSuffix(l.code, "]"):
			name := l.code[1 : len(l.code)-1]
			isPeer = isPeer || strings.HasPrefix(name, nmPeerPrefix)
			last = &section{heading: confLine{number: l.number, spaced: l.spaced}, isPeer: isPeer, disabled: disabled, above: comments}
			if sections, f = append(sections, last), append(f, iniSection{last, fileName(path), name}); !disabled {
				live = last
			}
		case !disabled && (live == nil || l.code[0] == '[' || !strings.Contains(l.code, "=")):
			return nil, refusef(lineOf(fileName(path), l.number), "correct it, or "+hintShowconf, "unknown line: neither a [section] nor a setting in one")
		case !disabled:
			live.add(l, comments)
		case last != nil && last.disabled && networkdPeerSetting.MatchString(l.code):
			last.add(l, comments)
		default:
			comments = append(comments, written)
			continue
		}
		comments = nil
	}
	assignComments(sections, comments)
	return f, err
}

// readINILines returns the lines of a file, each either code or a comment. A trailing backslash continues a line of code.
func (b *builder) readINILines(path string) (lines []confLine, err error) {
	data, err := b.readFile(path)
	if err != nil {
		return nil, err
	}
	split, err := splitLines(fileName(path), string(data))
	var begun []string
	for i, l := range split {
		text := strings.TrimSpace(l.code + " " + l.comment)
		isComment := text == "" || text[0] == '#' || text[0] == ';'
		continues := isComment || strings.HasSuffix(text, `\`) && !strings.HasSuffix(text, `\\`)
		if isComment {
			lines = append(lines, confLine{number: l.number, comment: text, spaced: l.spaced})
		} else {
			begun = append(begun, strings.TrimSuffix(text, `\`))
		}
		if begun != nil && (!continues || i+1 == len(split) || split[i+1].spaced) {
			lines, begun = append(lines, confLine{number: l.number, code: strings.Join(begun, " "), spaced: l.spaced}), nil
		}
	}
	return lines, err
}
