package importer

import (
	"encoding/base64"
	"net"
	"net/netip"
	"regexp"
	"strconv"
	"strings"
	"unicode"

	"golang.org/x/crypto/curve25519"
)

const zeroKey = "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA="

// parseKey decodes a key as strictly as wg does, so that equal keys have equal text. what names the key in the error.
func parseKey(where, what, text string) ([]byte, error) {
	key, err := base64.StdEncoding.Strict().DecodeString(text)
	if err != nil || len(key) != 32 || len(text) != len(zeroKey) {
		return nil, refusef(where, "a key is 44 characters of base64, the last of them =", "%s is not a key", what)
	}
	return key, nil
}

func publicKey(private []byte) string {
	public, _ := curve25519.X25519(private, curve25519.Basepoint) // fails only for a point of low order
	return base64.StdEncoding.EncodeToString(public)
}

// hasLowOrder reports whether public is a low-order point, such as an all-zero placeholder. No handshake can succeed with such a
// key.
func hasLowOrder(public []byte) bool {
	if last := public[31] & 0x7f; last != 0 && last != 0x57 && last != 0x7f { // all low-order points end in one of these
		return false
	}
	_, err := curve25519.X25519(public, public)
	return err != nil
}

// parsePrefix reads ADDRESS or ADDRESS/BITS, and keeps host bits.
func parsePrefix(where, text string) (netip.Prefix, error) {
	host, mask, masked := strings.Cut(text, "/")
	addr, err := netip.ParseAddr(host)
	bits := uint64(addr.BitLen())
	if err == nil && masked {
		bits, err = strconv.ParseUint(mask, 10, 8)
	}
	if err != nil || addr.Zone() != "" || int(bits) > addr.BitLen() {
		return netip.Prefix{}, refusef(where, "write it like 10.8.0.2/32 or fd00::2/128", "%s is not an address or network", quote(text))
	}
	return netip.PrefixFrom(addr, int(bits)), nil
}

// withoutNetmask converts /255.255.255.0 to /24. ip(8) accepts both for an interface; wg accepts only the latter for a peer.
func withoutNetmask(text string) string {
	host, mask, _ := strings.Cut(text, "/")
	if ones, bits := net.IPMask(net.ParseIP(mask).To4()).Size(); bits != 0 {
		return host + "/" + strconv.Itoa(ones)
	}
	return text
}

// allowedIPs parses lists of addresses and networks, and warns about host bits.
func (b *builder) allowedIPs(where string, lists ...string) (allowed []netip.Prefix, err error) {
	texts := splitList(strings.Join(lists, ","))
	if b.nAllowed += len(texts); b.nAllowed > maxAllowed {
		return nil, refusef(where, "import a copy without the long lists", "there are more than %d allowed IPs", maxAllowed)
	}
	for _, text := range texts {
		p, err := parsePrefix(where, text)
		if err != nil {
			return nil, err
		}
		if p != p.Masked() {
			b.warnf(where, "%s has host bits and means %s", p, p.Masked())
		}
		allowed = append(allowed, p)
	}
	return allowed, nil
}

// splitList splits at commas and blanks.
func splitList(text string) []string {
	return strings.FieldsFunc(text, func(r rune) bool { return r == ',' || isBlank(r) })
}

// isBlank is like isspace(3): a no-break space is not blank.
func isBlank(r rune) bool { return r == ' ' || '\t' <= r && r <= '\r' }

func parsePort(where, text string) (uint16, error) {
	port, err := strconv.ParseUint(strings.TrimPrefix(text, "+"), 10, 16)
	if err != nil {
		return 0, refusef(where, "write a number up to 65535; `wg show` prints the one in use", "%s is not a port", quote(text))
	}
	return uint16(port), nil
}

var hostName = regexp.MustCompile(`^\w[\w.-]*$`)

// parseEndpoint returns HOST:PORT in canonical form, or "" for port 0. Like wg, it accepts IPv6 addresses without brackets.
func parseEndpoint(where, text string) (string, error) {
	colon := strings.LastIndexByte(text, ':')
	host := text[:max(colon, 0)]
	if strings.HasPrefix(host, "[") && strings.HasSuffix(host, "]") {
		host = host[1 : len(host)-1]
	}
	addr, err := netip.ParseAddr(host)
	if len(host) > 254 || err != nil && !hostName.MatchString(host) || addr.Zone() != "" && !hostName.MatchString(addr.Zone()) {
		return "", refusef(where, "write it like 192.0.2.1:51820 or [2001:db8::1]:51820", "the endpoint %s is not HOST:PORT", quote(text))
	}
	port, err := parsePort(where, text[colon+1:])
	return hostPort(host, port), err
}

// hostPort returns HOST:PORT, or "" if either is unset. host may be in brackets.
func hostPort(host string, port uint16) string {
	if host == "" || port == 0 {
		return ""
	}
	return net.JoinHostPort(strings.Trim(host, "[]"), strconv.Itoa(int(port)))
}

var (
	wholeKey  = regexp.MustCompile(`[A-Za-z0-9+/]{42,}=|[[:xdigit:]]{64}`)
	partOfKey = regexp.MustCompile(`[A-Za-z0-9+/]{22,}`) // longer than any word of a .conf file
)

// printable replaces the characters that a terminal would not display literally.
func printable(text string) string {
	return strings.Map(func(r rune) rune {
		switch {
		case unicode.IsSpace(r):
			return ' '
		case !unicode.IsPrint(r):
			return '?'
		}
		return r
	}, text)
}

// sanitize makes text printable and redacts any keys in it.
func sanitize(text string) string { return printable(replaceKeys(text, "(hidden)")) }

// replaceKeys replaces the keys in text. It skips the slow regexp for the many texts that cannot contain a key.
func replaceKeys(text, with string) string {
	if len(text) < 43 || len(text) < 64 && !strings.Contains(text, "=") {
		return text
	}
	return wholeKey.ReplaceAllString(text, with)
}

// quote quotes the start of an invalid value for an error message, redacting anything that may be a damaged key.
func quote(text string) string {
	return strconv.Quote(shorten(partOfKey.ReplaceAllString(shorten(text, 200), "…"), 60))
}

// shorten cuts text to at most n bytes.
func shorten(text string, n int) string {
	if len(text) <= n {
		return text
	}
	return strings.ToValidUTF8(text[:n-len("…")], "") + "…"
}
