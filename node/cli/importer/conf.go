package importer

import (
	"cmp"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"gatemesh/internal/wgconf"
)

const (
	maxAddresses = 256 // per server
	hintLikeWG   = "wg refuses this file, too; correct the line, or import what `wg showconf INTERFACE` prints"
)

func lineOf(file string, number int) string { return file + ":" + strconv.Itoa(number) }

// parseConf reads a .conf file into a new builder.
func (b *builder) parseConf(path string) (*builder, error) {
	text, err := b.readText(path)
	if err != nil {
		return nil, err
	}
	conf := newBuilder(path, b.opts)
	return conf, conf.addConf(conf.path, text)
}

// addConf adds the settings and peers of a .conf file. It accepts the settings of both wg and wg-quick.
func (b *builder) addConf(file, text string) error {
	sections, err := splitSections(file, text)
	if err != nil {
		return err
	}
	for _, s := range sections { // wg sets the server's key before any peer
		if s.isPeer {
			continue
		}
		for _, l := range s.lines {
			if err := b.interfaceLine(lineOf(file, l.Number), s, l); err != nil {
				return err
			}
		}
	}
	for _, s := range sections {
		if !s.isPeer {
			continue
		}
		if err := b.addSection(file, s); err != nil && !s.disabled {
			return err
		} else if err != nil {
			b.warnf(lineOf(file, s.heading.Number), "the commented-out [Peer] is not imported (%v)", err)
		}
	}
	return nil
}

var quickKeys = []string{"Address", "MTU", "DNS", "Table", "PreUp", "PostUp", "PreDown", "PostDown", "SaveConfig"}

func (b *builder) interfaceLine(where string, s *section, l wgconf.Line) (err error) {
	name, rest := l.Setting()
	i := slices.IndexFunc(quickKeys, func(key string) bool { return wgconf.Lower(key) == name })
	// unlike wg, wg-quick does not ignore blanks in a heading
	if i >= 0 && wgconf.Lower(s.heading.Code) == "[interface]" {
		return b.quickSetting(where, quickKeys[i], rest)
	}
	switch key, value := l.CompactSetting(); key {
	case "privatekey=":
		return b.setPrivateKey(where, value)
	case "listenport=":
		b.Server.Port, err = parsePort(where, value)
		return err
	case "fwmark=":
		base, digits := 10, value
		if strings.HasPrefix(value, "0x") {
			base, digits = 16, value[2:]
		}
		if _, err := strconv.ParseUint(digits, base, 32); err != nil && wgconf.Lower(value) != "off" {
			return refusef(where, hintLikeWG, "FwMark is neither off nor a number of 32 bits")
		}
		b.hook(where, "FwMark", value)
		return nil
	}
	return unknownLine(where, l, "in [Interface]")
}

// quickSetting applies a setting that wg-quick handles itself and does not pass to wg.
func (b *builder) quickSetting(where, key, value string) error {
	switch {
	case key == "Address":
		for _, text := range wgconf.List(value) {
			p, err := parsePrefix(where, withoutNetmask(text))
			if err != nil {
				return err
			}
			if len(b.Server.Addresses) >= maxAddresses {
				return refusef(where, "import a copy with only the addresses that the clients use",
					"the server has more than %d addresses", maxAddresses)
			}
			b.Server.Addresses = append(b.Server.Addresses, p)
		}
	case key == "MTU":
		mtu, err := strconv.ParseUint(cmp.Or(value, "0"), 0, 16)
		if err != nil {
			return refusef(where, "write a number of bytes, such as 1420", "%s is not an MTU", quote(value))
		}
		b.Server.MTU = int(mtu)
	case key == "SaveConfig" && wgconf.Lower(value) != "true" && wgconf.Lower(value) != "false":
		return refusef(where, hintLikeWG, "SaveConfig is neither true nor false")
	default:
		b.hook(where, key, value)
	}
	return nil
}

func (b *builder) addSection(file string, s *section) error {
	p := peer{where: lineOf(file, s.heading.Number)}
	p.Name, p.Note = nameInComments(s.comments)
	p.Disabled = s.disabled
	for _, l := range s.lines {
		if err := b.peerLine(&p, lineOf(file, l.Number), l); err != nil {
			return err
		}
	}
	if p.PublicKey == "" {
		return refusef(p.where, hintLikeWG, "this [Peer] has no PublicKey")
	}
	return b.add(p)
}

func (b *builder) peerLine(p *peer, where string, l wgconf.Line) (err error) {
	switch key, value := l.CompactSetting(); key {
	case "publickey=":
		if differ(p.PublicKey, value) {
			b.warnf(where, "this PublicKey replaces the one above, since there is no [Peer] line between them")
		}
		p.PublicKey = value
		_, err = parseKey(where, "the public key", value)
	case "presharedkey=":
		p.PresharedKey = value
		_, err = parseKey(where, "the preshared key", value)
	case "endpoint=":
		p.Endpoint, err = parseEndpoint(where, value)
	case "allowedips=":
		if strings.Contains(","+value+",", ",,") {
			return refusef(where, hintLikeWG, "AllowedIPs is empty or has an extra comma")
		}
		allowed, err := b.allowedIPs(where, value)
		p.allowed = append(p.allowed, allowed...)
		return err
	case "persistentkeepalive=":
		seconds, err := strconv.ParseUint(value, 10, 16)
		if err != nil && wgconf.Lower(value) != "off" {
			return refusef(where, hintLikeWG, "PersistentKeepalive is neither off nor a number up to 65535")
		}
		p.Keepalive = uint16(seconds)
		p.keepaliveOff = seconds == 0
	default:
		return unknownLine(where, l, "in [Peer]")
	}
	return err
}

var (
	amneziaKey = regexp.MustCompile(`^(jc|jmin|jmax|itime|[shij][1-5])=$`)
	firstWord  = regexp.MustCompile(`^(?:(\[[\w -]{1,21}\])|([\pL\pZ_-]{1,21}?)\s*=)`)
)

// unknownLine returns the error for an unrecognised line. It quotes only the name of the setting or section, since the
// rest may be secret.
func unknownLine(where string, l wgconf.Line, place string) error {
	m := firstWord.FindStringSubmatch(l.Code)
	switch key, _ := l.CompactSetting(); {
	case amneziaKey.MatchString(key):
		return refusef(where,
			"its clients do not speak WireGuard, and need new configuration files: `gatemesh device add`",
			"%s is a setting of AmneziaWG", strings.ToUpper(key[:1])+key[1:len(key)-1])
	case m == nil:
		return refusef(where, hintLikeWG, "unknown line %s", place)
	case m[1] != "":
		return refusef(where, hintLikeWG, "the line that begins with %s is neither [Interface] nor [Peer]", m[1])
	}
	return refusef(where, hintLikeWG, "unknown setting %q %s", m[2], place)
}

const (
	maxLines = 1 << 20 // maximum number of non-empty lines
	maxLine  = 1 << 20 // maximum bytes in a line
)

// section is an [Interface] or a [Peer] of a .conf file.
type section struct {
	heading  wgconf.Line
	isPeer   bool
	disabled bool          // commented out
	lines    []wgconf.Line // its settings
	comments []string      // comments on this section, ordered by how likely they are to hold the peer's name
	// The section's comment lines, grouped by position.
	above  []wgconf.Line // between the previous section's last setting and the heading
	below  []string      // between the heading and the first setting
	beside []string      // on the same line as a setting, or between settings
}

func splitLines(file, text string) (lines []wgconf.Line, err error) {
	lines = make([]wgconf.Line, 0, min(maxLines, 1+strings.Count(text, "\n")))
	for l := range wgconf.Lines(text) {
		if len(lines) == maxLines || len(l.Code)+len(l.Comment) > maxLine {
			return nil, refusef(lineOf(file, l.Number), hintServerFile,
				"too many or too long lines for a server's configuration")
		}
		lines = append(lines, l)
	}
	return lines, nil
}

// uncommented returns a commented-out line with its comment marker removed. It handles both a plain "#" and PiVPN's
// "#[disabled]".
func uncommented(l wgconf.Line) wgconf.Line {
	text, ok := strings.CutPrefix(l.Comment, "#[disabled]")
	if !ok {
		text = strings.TrimLeft(l.Comment, "# \t")
	}
	was := wgconf.Split(text)
	was.Number, was.Spaced = l.Number, l.Spaced
	return was
}

var peerKeys = []string{"publickey=", "presharedkey=", "allowedips=", "endpoint=", "persistentkeepalive="}

// splitSections returns the sections of a .conf file, including peers that are commented out.
func splitSections(file, text string) (sections []*section, err error) {
	lines, err := splitLines(file, text)
	if err != nil {
		return nil, err
	}
	var live, last *section    // live is the latest active section; last is the latest section, even if commented out
	var comments []wgconf.Line // comments since the last setting
	for _, l := range lines {
		disabled := l.Code == ""
		written := l
		if disabled {
			l = uncommented(l)
		}
		switch key, _ := l.CompactSetting(); {
		case key == "[peer]" || (key == "[interface]" && !disabled):
			last = &section{heading: l, isPeer: key == "[peer]", disabled: disabled, above: comments}
			sections = append(sections, last)
			if !disabled {
				live = last
			}
		case !disabled && live == nil:
			return nil, refusef(lineOf(file, l.Number), hintServerFile,
				"a WireGuard configuration begins with [Interface], not with this line")
		case !disabled:
			live.add(l, comments)
		case last != nil && last.disabled && slices.Contains(peerKeys, key):
			last.add(l, comments)
		default:
			written.Comment = strings.TrimPrefix(written.Comment, "#[disabled] ")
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

func (s *section) add(l wgconf.Line, above []wgconf.Line) {
	if len(s.lines) == 0 {
		s.below = commentsOf(above)
	} else {
		s.beside = append(s.beside, commentsOf(above)...)
	}
	s.lines = append(s.lines, l)
	if l.Comment != "" {
		s.beside = append(s.beside, l.Comment)
	}
}

func commentsOf(lines []wgconf.Line) (comments []string) {
	for _, l := range lines {
		comments = append(comments, l.Comment)
	}
	return comments
}

var (
	opensPeer = regexp.MustCompile(`^(### begin|# BEGIN_PEER|### Client) `)
	endsPeer  = regexp.MustCompile(`^(### end |# END_PEER |[#\s]*(?i:AllowedIPs)\s*=)`)
)

// assignComments assigns each comment between two sections to the adjacent section. Comments that touch both sections,
// with no empty line in between, normally go to the next section. The exception is a file that puts each name below its
// peer: there they go to the previous section. Such a file is recognized by a first peer without a name above it, and a
// last peer with a name below it.
func assignComments(sections []*section, end []wgconf.Line) {
	named := func(comments []string) bool { name, _ := nameInComments(comments); return name != "" }
	first := slices.IndexFunc(sections, func(s *section) bool { return s.isPeer })
	end = firstParagraph(end)
	namesTrail := first >= 0 && named(commentsOf(end)) && !named(commentsOf(sections[first].above))
	for _, s := range slices.Backward(sections) {
		previous := firstParagraph(s.above)
		if len(previous) == len(s.above) && !s.heading.Spaced && !namesTrail {
			previous = nil
		}
		opens := func(l wgconf.Line) bool { return opensPeer.MatchString(l.Comment) }
		if i := slices.IndexFunc(previous, opens); i >= 0 {
			previous = previous[:i]
		}
		above := commentsOf(lastParagraph(s.above[len(previous):]))
		// the comment above is a heading for several peers, not this peer's name
		if s.heading.Spaced && named(s.below) {
			above = nil
		}
		s.comments = slices.Concat([]string{s.heading.Comment}, s.below, above, s.beside, commentsOf(end))
		end = previous
	}
}

// firstParagraph returns the lines before the first empty line. The result may be empty.
func firstParagraph(lines []wgconf.Line) []wgconf.Line {
	if i := slices.IndexFunc(lines, func(l wgconf.Line) bool { return l.Spaced }); i >= 0 {
		return lines[:i]
	}
	return lines
}

// lastParagraph returns the last block of lines. A block starts after an empty line, after an installer's end-of-peer
// marker, or at an installer's start-of-peer marker. The lines before that block are assumed to be left over from a
// deleted peer.
func lastParagraph(lines []wgconf.Line) []wgconf.Line {
	for i, l := range slices.Backward(lines) {
		if endsPeer.MatchString(l.Comment) {
			return lines[i+1:]
		}
		if l.Spaced || opensPeer.MatchString(l.Comment) {
			return lines[i:]
		}
	}
	return lines
}
