package importer

import (
	"cmp"
	"regexp"
	"strconv"
	"strings"
	"unicode"

	"golang.org/x/text/unicode/norm"
)

// The store's limits, in bytes.
const (
	maxName = 63
	maxNote = 1024
)

var (
	notInName = regexp.MustCompile(`-*(?:[^\w.-]+-*)+`)
	// Unicode does not split these into a letter and an accent.
	plainLetters = strings.NewReplacer("ß", "ss", "æ", "ae", "Æ", "Ae", "œ", "oe", "Œ", "Oe", "ø", "o", "Ø", "O", "ł", "l", "Ł", "L", "đ", "d", "Đ", "D", "ı", "i")
)

// deviceName returns the valid name that is nearest to text, or "".
func deviceName(text string) string {
	text = strings.Map(func(r rune) rune {
		if unicode.Is(unicode.Mn, r) {
			return -1
		}
		return r
	}, norm.NFKD.String(replaceKeys(shorten(text, 2*maxNote), "")))
	return cutName(notInName.ReplaceAllString(plainLetters.Replace(text), "-"), maxName)
}

func cutName(name string, n int) string {
	name = strings.TrimLeft(name, "-_.")
	return strings.TrimRight(name[:min(n, len(name))], "-_.")
}

// String returns the peer's name as a device, which may not be unique yet.
func (p *peer) String() string {
	switch name := deviceName(p.Name); {
	case name != "":
		return name
	case len(p.Addresses) > 0:
		return deviceName("peer-" + p.Addresses[0].String())
	}
	return deviceName("peer-" + p.PublicKey[:min(8, len(p.PublicKey))])
}

// assignNames makes all names valid and unique, and notes the former ones. Enabled peers choose first, and a number
// is never appended so that it takes the name of another peer.
func assignNames(peers []*peer) {
	names, owners := make([]string, len(peers)), map[string]*peer{}
	for i, p := range peers {
		names[i] = p.String()
		if owner := owners[strings.ToLower(names[i])]; owner == nil || owner.Disabled && !p.Disabled {
			owners[strings.ToLower(names[i])] = p
		}
	}
	repeats := map[string]int{}
	for i, p := range peers {
		name, stem := names[i], cutName(names[i], maxName-len("-999999"))
		for cmp.Or(owners[strings.ToLower(name)], p) != p {
			repeats[strings.ToLower(stem)]++
			name = stem + "-" + strconv.Itoa(1+repeats[strings.ToLower(stem)])
		}
		owners[strings.ToLower(name)] = p
		if former := strings.TrimSpace(p.Name); former != name && !strings.Contains(p.Note, former) {
			p.Note = strings.TrimSuffix(former+"; "+p.Note, "; ")
		}
		p.Name, p.Note = name, shorten(harmless(p.Note), maxNote)
	}
}

var (
	// labelledName finds a name that says that it is one, as managers and installers write them.
	labelledName = regexp.MustCompile(`^(?:#+ begin (.+) ###|# BEGIN_PEER (.+)|### Client (.+)|# Client: (.*) \([[:xdigit:]-]+\)|` +
		`[#;\s]*(?i:(?:friendly_|-WGP- display |client ?|peer ?)?name|client|peer)\s*[:=]\s*(.*))$`)
	// noName finds the managers' other comments, headings, and settings that are commented out.
	noName = regexp.MustCompile(`^(?:-WGP-|END_PEER |end \S+$|(?:BEGIN|END) ANSIBLE|(?:ID|Email|Telegram|Created at|Update at):|` +
		`(?i:peers|clients):?$|\[\w+\]|\w+\s*=|(?i:(?:private|public|pre-?shared)[ _-]?key|psk|password)\b)`)
	wordy = regexp.MustCompile(`[\pL\pN]`)
)

// nameInComments finds a peer's name in its comment lines: a labelled one, or else the first remark up to a comma or
// semicolon. The note has all remarks, unless they are just the name.
func nameInComments(lines []string) (name, note string) {
	var remarks []string
	for _, line := range lines {
		line = shorten(strings.TrimSpace(line), 2*maxNote)
		if m := labelledName.FindStringSubmatch(line); m != nil {
			name = cmp.Or(name, strings.Join(m[1:], ""))
		} else if !noName.MatchString(strings.Trim(line, "#; \t")) {
			text := strings.Trim(replaceKeys(line, ""), "#;-=* \t")
			if wordy.MatchString(text) && !noName.MatchString(text) {
				remarks = append(remarks, text)
			}
		}
	}
	note = strings.Join(remarks, "; ")
	if name = cmp.Or(name, note[:strings.IndexAny(note+",", ",;")]); name == note {
		note = ""
	}
	return name, note
}
