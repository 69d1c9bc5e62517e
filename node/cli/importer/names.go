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
	// Unicode normalisation does not decompose these letters.
	plainLetters = strings.NewReplacer("ß", "ss", "æ", "ae", "Æ", "Ae", "œ", "oe", "Œ", "Oe", "ø", "o", "Ø", "O", "ł", "l", "Ł", "L", "đ", "d", "Đ", "D", "ı", "i")
)

// deviceName returns the valid device name closest to text, or "".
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

// String returns the peer's device name, which may not be unique yet.
func (p *peer) String() string {
	switch name := deviceName(p.Name); {
	case name != "":
		return name
	case len(p.Addresses) > 0:
		return deviceName("peer-" + p.Addresses[0].String())
	}
	return deviceName("peer-" + p.PublicKey[:min(8, len(p.PublicKey))])
}

// assignNames makes all names valid and unique, and keeps the original names in the notes. Enabled peers take precedence, and a
// numeric suffix never produces another peer's name.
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
		p.Name, p.Note = name, shorten(sanitize(p.Note), maxNote)
	}
}

var (
	// labelledName matches the comments in which managers and installers explicitly label a peer's name.
	labelledName = regexp.MustCompile(`^(?:#+ begin (.+) ###|# BEGIN_PEER (.+)|### Client (.+)|# Client: (.*) \([[:xdigit:]-]+\)|` +
		`[#;\s]*(?i:(?:friendly_|-WGP- display |client ?|peer ?)?name|client|peer)\s*[:=]\s*(.*))$`)
	// noName matches comments that are not names: managers' metadata, headings, and commented-out settings.
	noName = regexp.MustCompile(`^(?:-WGP-|END_PEER |end \S+$|(?:BEGIN|END) ANSIBLE|(?:ID|Email|Telegram|Created at|Update at):|` +
		`(?i:peers|clients):?$|\[\w+\]|\w+\s*=|(?i:(?:private|public|pre-?shared)[ _-]?key|psk|password)\b)`)
	wordy = regexp.MustCompile(`[\pL\pN]`)
)

// nameInComments extracts a peer's name from its comment lines: a labelled name, or else the first remark up to a comma or
// semicolon. note holds all remarks, unless they consist of just the name.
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
