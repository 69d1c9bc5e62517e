package importer

import (
	"cmp"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

const (
	maxAddresses = 256 // per server
	hintLikeWG   = "wg refuses this file, too; correct the line, or import what `wg showconf INTERFACE` prints"
)

// confLine is a non-empty line of a .conf file.
type confLine struct {
	number  int
	code    string // text before the comment
	comment string // from the first #
	spaced  bool   // preceded by an empty line
}

func splitLine(number int, text string) confLine {
	code, _, _ := strings.Cut(text, "#")
	return confLine{number: number, code: strings.TrimFunc(code, isBlank), comment: strings.TrimSpace(text[len(code):])}
}

// setting splits the line into key and value as wg does, dropping all white space. The key is in lower case and includes the
// "=", if any.
func (l confLine) setting() (key, value string) {
	text := strings.Join(strings.FieldsFunc(l.code, isBlank), "")
	end := cmp.Or(strings.IndexByte(text, '=')+1, len(text))
	return lower(text[:end]), text[end:]
}

// lower converts only ASCII letters to lower case, as wg does.
func lower(text string) string {
	folded := []byte(text)
	for i, c := range folded {
		if 'A' <= c && c <= 'Z' {
			folded[i] += 'a' - 'A'
		}
	}
	return string(folded)
}

func lineOf(file string, number int) string { return file + ":" + strconv.Itoa(number) }

// parseConf reads a .conf file into a new builder.
func (b *builder) parseConf(path string) (*builder, error) {
	data, err := b.readFile(path)
	if err != nil {
		return nil, err
	}
	conf := newBuilder(path, b.opts)
	return conf, conf.addConf(conf.path, string(data))
}

// addConf adds the settings and peers of a .conf file. It accepts what wg-quick and wg accept together.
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
			if err := b.interfaceLine(lineOf(file, l.number), s, l); err != nil {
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
			b.warnf(lineOf(file, s.heading.number), "the [Peer] that is commented out is left out (%v)", err)
		}
	}
	return nil
}

var quickKeys = []string{"Address", "MTU", "DNS", "Table", "PreUp", "PostUp", "PreDown", "PostDown", "SaveConfig"}

func (b *builder) interfaceLine(where string, s *section, l confLine) (err error) {
	name, rest, _ := strings.Cut(l.code, "=")
	name = lower(strings.TrimFunc(name, isBlank))
	i := slices.IndexFunc(quickKeys, func(key string) bool { return lower(key) == name })
	if i >= 0 && lower(s.heading.code) == "[interface]" { // unlike wg, wg-quick does not ignore blanks in a heading
		return b.quickSetting(where, quickKeys[i], strings.TrimFunc(rest, isBlank))
	}
	switch key, value := l.setting(); key {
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
		if _, err := strconv.ParseUint(digits, base, 32); err != nil && lower(value) != "off" {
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
		for _, text := range splitList(value) {
			p, err := parsePrefix(where, withoutNetmask(text))
			if err != nil {
				return err
			}
			if len(b.Server.Addresses) >= maxAddresses {
				return refusef(where, "import a copy with those that the clients use", "the server has more than %d addresses", maxAddresses)
			}
			b.Server.Addresses = append(b.Server.Addresses, p)
		}
	case key == "MTU":
		mtu, err := strconv.ParseUint(cmp.Or(value, "0"), 0, 16)
		if err != nil {
			return refusef(where, "write a number of bytes, such as 1420", "%s is not an MTU", quote(value))
		}
		b.Server.MTU = int(mtu)
	case key == "SaveConfig" && lower(value) != "true" && lower(value) != "false":
		return refusef(where, hintLikeWG, "SaveConfig is neither true nor false")
	default:
		b.hook(where, key, value)
	}
	return nil
}

func (b *builder) addSection(file string, s *section) error {
	p := peer{where: lineOf(file, s.heading.number)}
	p.Name, p.Note = nameInComments(s.comments)
	p.Disabled = s.disabled
	for _, l := range s.lines {
		if err := b.peerLine(&p, lineOf(file, l.number), l); err != nil {
			return err
		}
	}
	if p.PublicKey == "" {
		return refusef(p.where, hintLikeWG, "this [Peer] has no PublicKey")
	}
	return b.add(p)
}

func (b *builder) peerLine(p *peer, where string, l confLine) (err error) {
	switch key, value := l.setting(); key {
	case "publickey=":
		if differ(p.PublicKey, value) {
			b.warnf(where, "this PublicKey replaces the one above, since no [Peer] stands between them")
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
			return refusef(where, hintLikeWG, "AllowedIPs is empty or has a comma too many")
		}
		allowed, err := b.allowedIPs(where, value)
		p.allowed = append(p.allowed, allowed...)
		return err
	case "persistentkeepalive=":
		seconds, err := strconv.ParseUint(value, 10, 16)
		if err != nil && lower(value) != "off" {
			return refusef(where, hintLikeWG, "PersistentKeepalive is neither off nor a number up to 65535")
		}
		p.Keepalive, p.keepaliveOff = uint16(seconds), seconds == 0
	default:
		return unknownLine(where, l, "in [Peer]")
	}
	return err
}

var (
	amneziaKey = regexp.MustCompile(`^(jc|jmin|jmax|itime|[shij][1-5])=$`)
	firstWord  = regexp.MustCompile(`^(?:(\[[\w -]{1,21}\])|([\pL\pZ_-]{1,21}?)\s*=)`)
)

// unknownLine returns the error for an unrecognised line. It quotes only the name of the setting or section, since the rest may
// be secret.
func unknownLine(where string, l confLine, place string) error {
	m := firstWord.FindStringSubmatch(l.code)
	switch key, _ := l.setting(); {
	case amneziaKey.MatchString(key):
		return refusef(where, "its clients do not speak WireGuard, and need new configuration files: `gatemesh device add`",
			"%s is a setting of AmneziaWG", strings.ToUpper(key[:1])+key[1:len(key)-1])
	case m == nil:
		return refusef(where, hintLikeWG, "unknown line %s", place)
	case m[1] != "":
		return refusef(where, hintLikeWG, "the line that begins with %s is neither [Interface] nor [Peer]", m[1])
	}
	return refusef(where, hintLikeWG, "unknown setting %q %s", m[2], place)
}
