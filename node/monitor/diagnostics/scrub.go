package diagnostics

import (
	"cmp"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base32"
	"encoding/base64"
	"encoding/hex"
	"net/netip"
	"net/url"
	"regexp"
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
	Names   []string // of people, devices and hosts; they get pseudonyms
	Public  []string // names that stay readable, such as those of gateways
}

// minSecret is the minimum length in bytes of a secret to search for. Shorter ones would match ordinary words.
const minSecret = 6

// scrubber removes secrets and personal data from text.
type scrubber struct {
	key           [32]byte // of the pseudonyms
	keepNames     bool
	blind         bool // Known could not be read, so all text is hidden
	secrets       *strings.Replacer
	names, public map[string]bool // in lower case
}

// harmless are words that look like names or like quoted input, and are neither.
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
	slices.SortFunc(forms, func(a, b string) int { return cmp.Compare(len(b), len(a)) }) // longest first: one may be a prefix of another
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
		for before := range 3 { // inside a longer base64 string, as in HTTP basic authentication, the encoding depends on the alignment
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

	home  = regexp.MustCompile(`(/home/|[/\\]Users[/\\])([^/\\\s]+)`)
	ipv4  = regexp.MustCompile(`\d{1,3}(?:\.\d{1,3}){3}`)
	ipv6  = regexp.MustCompile(strings.ReplaceAll(`(?:G(?::G)*)?::(?:G(?::G)*)?|G(?::G){7,}`, "G", `[[:xdigit:]]{1,4}`))
	word  = regexp.MustCompile(`[\pL\pN_](?:[\pL\pN_.@+-]*[\pL\pN_])?`)
	host  = regexp.MustCompile(`\.(?:\pL{2,}|xn--[\w-]+)$`)
	byMAC = regexp.MustCompile(`^(?:en|wl|ww)x[[:xdigit:]]{12}`)                           // an interface name with a MAC address, as systemd gives USB adapters
	file  = regexp.MustCompile(`^[\w-]+\.(?:go|key|sock|json|pem|crt|conf|vlog|sst|mem)$`) // none of these extensions is a top-level domain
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

// withoutSecrets hides known secrets and anything that could be an unknown one: quoted text, because errors quote their input,
// which may be a misplaced password; and every part of a URL but its server.
func (s *scrubber) withoutSecrets(text string) string {
	text = api.HideSecrets(s.secrets.Replace(text))
	if !utf8.ValidString(text) || strings.ContainsFunc(text, func(r rune) bool { return unicode.IsControl(r) && !unicode.IsSpace(r) }) {
		return s.pseudonym("bytes", text)
	}
	text = quotation.ReplaceAllStringFunc(text, func(quoted string) string {
		inner := strings.Trim(quoted, `"`)
		if lower := strings.ToLower(inner); s.public[lower] || s.names[lower] || isAddress(inner) || link.FindString(inner) == inner {
			return quoted
		}
		return `"` + s.pseudonym("hidden", inner) + `"`
	})
	text = link.ReplaceAllStringFunc(text, func(u string) string {
		m := link.FindStringSubmatch(u)
		switch {
		case strings.Contains(u, "@"): // a password that contains a slash would be mistaken for the server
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
	return (notAddr == nil || notAddrPort == nil || notPrefix == nil) && !strings.Contains(text, "%") // a zone may be any text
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

// everywhere lists further ranges that reveal nothing about a site: RFC 6598, the base addresses of the upper-half routes that
// VPNs use, and the IPv6 prefix of embedded IPv4 addresses, which are checked separately.
var everywhere = []netip.Prefix{
	netip.MustParsePrefix("100.64.0.0/10"), netip.MustParsePrefix("128.0.0.0/32"), netip.MustParsePrefix("8000::/128"),
	netip.MustParsePrefix("::/96"),
}

// address replaces a public IP address, and one that holds a MAC address (RFC 4291, appendix A).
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

// name is like text, for a value that is entirely a name, known or not.
func (s *scrubber) name(name string) string {
	if s.keepNames || s.public[strings.ToLower(name)] || isAddress(name) {
		return s.text(name)
	}
	return s.pseudonym("name", name)
}
