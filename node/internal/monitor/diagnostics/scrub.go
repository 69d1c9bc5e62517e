package diagnostics

import (
	"bytes"
	"cmp"
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base32"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"net/netip"
	"net/url"
	"regexp"
	"runtime/pprof"
	"slices"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"gatemesh/node/api"
)

// Known lists the secrets and names that may appear in a gateway's texts.
type Known struct {
	Secrets []string // raw bytes or text; they are hidden in every encoding
	Names   []string // names of people, devices and hosts; replaced by pseudonyms
	Public  []string // names that stay readable, such as those of gateways
}

// minSecret is the minimum length in bytes of a secret to search for. Shorter ones would match ordinary words.
const minSecret = 6

// scrubber removes secrets and personal data from text.
type scrubber struct {
	key           [32]byte // the key from which pseudonyms are derived
	keepNames     bool
	blind         bool // Known could not be read, so all text is hidden
	secrets       *strings.Replacer
	names, public map[string]bool // in lower case
}

// harmless lists texts that the scrubber leaves readable, although they look like names or quoted input.
var harmless = []string{
	"", "localhost", "allow", "deny", "unreachable",
	"connection refused", "i/o timeout", "no route to host", "network is unreachable", "context deadline exceeded",
}

func newScrubber(o options, known Known) *scrubber {
	s := &scrubber{key: o.Key, keepNames: o.KeepNames, names: map[string]bool{}, public: map[string]bool{}}
	for _, name := range slices.Concat(known.Public, harmless) {
		s.public[strings.ToLower(name)] = true
	}
	for _, name := range known.Names {
		s.learn(name)
	}
	var forms, pairs []string
	for _, secret := range known.Secrets {
		if len(secret) >= minSecret {
			forms = append(forms, encodings(secret)...)
		}
	}
	// longest first: one may be a prefix of another
	slices.SortFunc(forms, func(a, b string) int { return cmp.Compare(len(b), len(a)) })
	for _, f := range forms {
		pairs = append(pairs, f, "[secret]")
	}
	s.secrets = strings.NewReplacer(pairs...)
	return s
}

// learn adds a name to be replaced wherever it appears.
func (s *scrubber) learn(name string) {
	for _, w := range word.FindAllString(strings.ToLower(name), -1) {
		if strings.ContainsFunc(w, unicode.IsLetter) {
			s.names[w] = true
		}
	}
}

// encodings returns the forms in which a secret may appear in text.
func encodings(secret string) []string {
	inHex, quoted := hex.EncodeToString([]byte(secret)), strconv.Quote(secret)
	all := []string{secret, inHex, strings.ToUpper(inHex), quoted[1 : len(quoted)-1], url.QueryEscape(secret)}
	for _, e := range []*base64.Encoding{base64.RawStdEncoding, base64.RawURLEncoding} {
		all = append(all, e.EncodeToString([]byte(secret)))
		// in a longer base64 string (HTTP basic authentication), the secret has three possible alignments
		for before := range 3 {
			b := append(make([]byte, before), secret...)
			all = append(all, e.EncodeToString(b)[(before*8+5)/6:len(b)*8/6])
		}
	}
	return all
}

var pseudonymEncoding = base32.NewEncoding("abcdefghijklmnopqrstuvwxyz234567")

// pseudonym returns the same word for the same text, throughout one archive.
func (s *scrubber) pseudonym(kind, text string) string {
	mac := hmac.New(sha256.New, s.key[:])
	mac.Write([]byte(strings.ToLower(text)))
	return kind + "-" + pseudonymEncoding.EncodeToString(mac.Sum(nil)[:5])
}

var (
	quotation = regexp.MustCompile(`(?s)"(?:[^"\\]|\\.?)*(?:"|$)`)
	link      = regexp.MustCompile(`(?i)\b([a-z][a-z0-9+]*://)([^\s"/?#]*)([^\s"]*)`)
	// keyLike matches key-length data: base64, base32, hex with or without colons, Go's format for byte slices, or PEM.
	keyLike = regexp.MustCompile(`(?s)-----BEGIN .*|[\w+/-]{40,}=*|(?:[[:xdigit:]]{2}:){15,}[[:xdigit:]]{2}|\[(?:\d{1,3} ){15,}\d{1,3}\]`)

	home = regexp.MustCompile(`(/home/|[/\\]Users[/\\])([^/\\\s]+)`)
	ipv4 = regexp.MustCompile(`\d{1,3}(?:\.\d{1,3}){3}`)
	ipv6 = regexp.MustCompile(strings.ReplaceAll(`(?:G(?::G)*)?::(?:G(?::G)*)?|G(?::G){7,}`, "G", `[[:xdigit:]]{1,4}`))
	word = regexp.MustCompile(`[\pL\pN_](?:[\pL\pN_.@+-]*[\pL\pN_])?`)
	host = regexp.MustCompile(`\.(?:\pL{2,}|xn--[\w-]+)$`)
	// an interface name with a MAC address, as systemd gives USB adapters
	byMAC = regexp.MustCompile(`^(?:en|wl|ww)x[[:xdigit:]]{12}`)
	// none of these extensions is a top-level domain
	file = regexp.MustCompile(`^[\w-]+\.(?:go|key|sock|json|pem|crt|conf|vlog|sst|mem)$`)
)

// text removes secrets from text and, unless keepNames is set, replaces names with pseudonyms.
func (s *scrubber) text(text string) string {
	if s.blind {
		return s.pseudonym("hidden", text)
	}
	text = s.withoutSecrets(text)
	if s.keepNames {
		return text
	}
	text = home.ReplaceAllStringFunc(text, func(path string) string {
		m := home.FindStringSubmatch(path)
		return m[1] + s.pseudonym("name", m[2])
	})
	return word.ReplaceAllStringFunc(ipv6.ReplaceAllStringFunc(text, s.address), s.word)
}

// withoutSecrets hides known secrets and anything that could be an unknown secret. It hides every part of a URL except
// the server. It also hides quoted text, because errors quote their input, and that input may be a misplaced password.
func (s *scrubber) withoutSecrets(text string) string {
	text = api.HideSecrets(s.secrets.Replace(text))
	isControl := func(r rune) bool { return unicode.IsControl(r) && !unicode.IsSpace(r) }
	if !utf8.ValidString(text) || strings.ContainsFunc(text, isControl) {
		return s.pseudonym("bytes", text)
	}
	text = quotation.ReplaceAllStringFunc(text, func(quoted string) string {
		inner := strings.Trim(quoted, `"`)
		lower := strings.ToLower(inner)
		if s.public[lower] || s.names[lower] || isAddress(inner) || link.FindString(inner) == inner {
			return quoted
		}
		return `"` + s.pseudonym("hidden", inner) + `"`
	})
	text = link.ReplaceAllStringFunc(text, func(u string) string {
		m := link.FindStringSubmatch(u)
		switch {
		// hide the server too: part of a password with a slash would be parsed as the server
		case strings.Contains(u, "@"):
			return m[1] + "…"
		case len(m[3]) > 1:
			return m[1] + m[2] + "/…"
		}
		return u
	})
	return keyLike.ReplaceAllStringFunc(text, func(key string) string { return s.pseudonym("key", key) })
}

func isAddress(text string) bool {
	_, notAddr := netip.ParseAddr(text)
	_, notAddrPort := netip.ParseAddrPort(text)
	_, notPrefix := netip.ParsePrefix(text)
	// a zone may be any text
	return (notAddr == nil || notAddrPort == nil || notPrefix == nil) && !strings.Contains(text, "%")
}

// word replaces a known name, an e-mail address, a host name or a public IPv4 address.
func (s *scrubber) word(w string) string {
	switch lower := strings.ToLower(w); {
	case s.public[lower]:
		return w
	case s.names[lower] || strings.Contains(w, "@"):
		return s.pseudonym("name", w)
	case byMAC.MatchString(lower):
		return s.pseudonym("interface", w)
	case host.MatchString(lower) && !file.MatchString(lower):
		return s.pseudonym("host", w)
	}
	return ipv4.ReplaceAllStringFunc(w, s.address)
}

// everywhere lists address ranges that are not private but reveal nothing about a site. They are the shared range of
// RFC 6598, the base addresses of the routes 128.0.0.0/1 and 8000::/1 that VPNs use, and the IPv6 prefix for embedded
// IPv4 addresses. An embedded IPv4 address is checked separately.
var everywhere = []netip.Prefix{
	netip.MustParsePrefix("100.64.0.0/10"), netip.MustParsePrefix("128.0.0.0/32"), netip.MustParsePrefix("8000::/128"),
	netip.MustParsePrefix("::/96"),
}

// address replaces an IP address with a pseudonym if the address is public or contains a MAC address (RFC 4291,
// appendix A).
func (s *scrubber) address(text string) string {
	a, err := netip.ParseAddr(text)
	in := func(p netip.Prefix) bool { return p.Contains(a) }
	switch b := a.As16(); {
	case a.Is6() && b[11] == 0xff && b[12] == 0xfe:
	case err == nil && (!a.IsGlobalUnicast() || a.IsPrivate() || slices.ContainsFunc(everywhere, in)):
		return text
	case a.Is4():
		return s.pseudonym("ipv4", text)
	}
	return s.pseudonym("ipv6", text)
}

// name is like scrubber.text, but treats the whole value as a name, even if that name is not known.
func (s *scrubber) name(name string) string {
	if s.keepNames || s.public[strings.ToLower(name)] || isAddress(name) {
		return s.text(name)
	}
	return s.pseudonym("name", name)
}

const timeFormat = "2006-01-02T15:04:05.000Z"

// Text is the content of a [Part] in plain text.
type Text string

// Metrics is the content of a [Part] in the text format of Prometheus.
type Metrics string

// stacks is a goroutine dump. It contains only names from the program's source.
type stacks string

// render returns the content of a Part as a file.
func (s *scrubber) render(content any) (string, error) {
	var b strings.Builder
	switch c := content.(type) {
	case stacks:
		return string(c), nil
	case excerpt:
		s.writeLog(&b, c)
	case Text:
		for l := range strings.Lines(string(c)) {
			b.WriteString(s.text(strings.TrimSuffix(l, "\n")) + "\n")
		}
	case Metrics:
		return s.values(metricLabel, string(c)), nil
	default:
		e := json.NewEncoder(&b)
		e.SetIndent("", "  ")
		if err := e.Encode(c); err != nil {
			return "", fmt.Errorf("encode: %w", err)
		}
		return s.values(jsonString, b.String()), nil
	}
	return b.String(), nil
}

// Both patterns have three capture groups: the text before a string value, the key within that text, and the string
// value itself.
var (
	jsonString  = regexp.MustCompile(`(?m)^( *(?:"([\w-]+)": )?)("(?:[^"\\]|\\.)*")`)
	metricLabel = regexp.MustCompile(`([{,](\w+)=)("(?:[^"\\]|\\.)*")`)
)

// personal lists the JSON fields and metric labels whose whole value is a name or free text.
var personal = strings.Fields("device owner user by note comment")

// values scrubs the string values of a document. Keys and numbers come from the program and are kept.
func (s *scrubber) values(pattern *regexp.Regexp, document string) string {
	return pattern.ReplaceAllStringFunc(document, func(match string) string {
		m := pattern.FindStringSubmatch(match)
		scrub := s.text
		if slices.Contains(personal, m[2]) {
			scrub = s.name
		}
		var value string
		if json.Unmarshal([]byte(m[3]), &value) != nil {
			value = m[3] // keep the quotes, so that the scrubber hides it
		}
		return m[1] + strconv.Quote(scrub(value))
	})
}

// Log keys whose values are shown. Under other keys, only numbers, times and booleans are shown.
var (
	logTexts = strings.Fields(`
		action addr address addresses admin at authority cluster component dataplane dir domain endpoint err error fingerprint for
		from hint id interface issuer join key keys kind kinds member members mesh message method network networks node parts peer
		peers pool problem public reason relay resolver role route routes said saved site state successor take to token udp url
		version why field despite alert rule probe health`)
	logNames = strings.Fields("by device devices first gateway label name receiver")
)

func (s *scrubber) writeLog(b *strings.Builder, e excerpt) {
	if e.dropped > 0 {
		fmt.Fprintf(b, "# %d lines were dropped to save space: the oldest of the most frequent messages\n", e.dropped)
	}
	for _, l := range e.lines {
		fmt.Fprintf(b, "%s %s %s", l.time.UTC().Format(timeFormat), l.level, s.withoutSecrets(l.message))
		for _, a := range l.attrs {
			value := s.logValue(a)
			if value == "" || strings.ContainsAny(value, " \t\r\n\"=") {
				value = strconv.Quote(value)
			}
			fmt.Fprintf(b, " %s=%s", a.key, value)
		}
		if l.dropped > 0 {
			fmt.Fprintf(b, " dropped_before=%d", l.dropped)
		}
		b.WriteByte('\n')
	}
}

func (s *scrubber) logValue(a attr) string {
	switch {
	case a.plain:
		return a.value
	case slices.Contains(logTexts, a.key):
		return s.text(a.value)
	// an unknown user name may be a mistyped password
	case slices.Contains(logNames, a.key), a.key == "user" && s.names[strings.ToLower(a.value)]:
		return s.name(a.value)
	}
	return s.pseudonym("hidden", a.value)
}

// learnDevices adds the device names in a log to the known names. The log may mention devices that have since been
// removed, and whose names the scrubber would otherwise not know.
func (s *scrubber) learnDevices(e excerpt) {
	for _, l := range e.lines {
		for _, a := range l.attrs {
			if a.key == "device" {
				s.learn(a.value)
			}
		}
	}
}

var (
	stackCount = regexp.MustCompile(`^(\d+) @`)
	stackFrame = regexp.MustCompile(`^#\s+0x\w+\s+(\S+)\+0x\w+\s+.*/([^/]+:\d+)\n`)
)

// Goroutines is a Part.Read that returns this process's stacks: functions and lines, without arguments, labels or build
// directories.
func Goroutines(context.Context) (any, error) {
	var profile, out bytes.Buffer
	if err := pprof.Lookup("goroutine").WriteTo(&profile, 1); err != nil {
		return nil, err
	}
	for l := range strings.Lines(profile.String()) {
		if m := stackCount.FindStringSubmatch(l); m != nil {
			fmt.Fprintf(&out, "%s times:\n", m[1])
		} else if m := stackFrame.FindStringSubmatch(l); m != nil {
			fmt.Fprintf(&out, "\t%s %s\n", m[1], m[2])
		}
	}
	return stacks(out.String()), nil
}
