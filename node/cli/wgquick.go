package cli

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"gatemesh/node/api"
)

// Comments that wgQuick writes begin so. They are not taken over from an old file.
const (
	titleComment  = "# gatemesh: "
	keyComment    = "# PrivateKey = the private key of "
	backupComment = "# backup gateway "
)

// wgFile is a device's configuration as wg-quick(8) and the apps read it, without its backup gateways.
type wgFile struct {
	iface section // [Interface]
	peer  section // the cluster's [Peer]
}

// section is the lines below a heading. Keys ignore case, and # begins a comment, as in wg(8).
type section []string

func splitLine(line string) (key, value string) {
	line, _, _ = strings.Cut(line, "#")
	key, value, _ = strings.Cut(line, "=")
	return strings.TrimSpace(key), strings.TrimSpace(value)
}

// get returns the values of a key, with commas between them.
func (s section) get(key string) string {
	var values []string
	for _, line := range s {
		if k, v := splitLine(line); strings.EqualFold(k, key) && v != "" {
			values = append(values, v)
		}
	}
	return strings.Join(values, ", ")
}

// with returns a copy in which a key has one line, or none if value is "".
func (s section) with(key, value string) section {
	matches := func(line string) bool {
		k, _ := splitLine(line)
		return strings.EqualFold(k, key)
	}
	at := slices.IndexFunc(s, matches)
	if at < 0 {
		at = len(s)
	}
	if s = slices.DeleteFunc(slices.Clone(s), matches); value == "" {
		return s
	}
	return slices.Insert(s, at, key+" = "+value)
}

// withDefault is with for a key that has no value yet.
func (s section) withDefault(key, value string) section {
	if s.get(key) != "" {
		return s
	}
	return s.with(key, value)
}

func (s section) String() string { return strings.Join(s, "\n") + "\n" }

// parseWGFile reads a device's file. Peers without allowed IPs count as backup gateways. Errors quote nothing, since
// any line may hold a secret.
func parseWGFile(text string) (f wgFile, err error) {
	var peers []*section
	current := &f.iface
	for line := range strings.Lines(strings.TrimPrefix(text, "\ufeff")) {
		line = strings.TrimSpace(line)
		begins := func(comment string) bool { return strings.HasPrefix(line, comment) }
		switch key, _ := splitLine(line); {
		case line == "" || begins(titleComment) || begins(keyComment) || begins(backupComment):
		case strings.EqualFold(key, "[Interface]"):
			current = &f.iface
		case strings.EqualFold(key, "[Peer]"):
			current = &section{}
			peers = append(peers, current)
		default:
			*current = append(*current, line)
		}
	}
	switch peers = slices.DeleteFunc(peers, func(p *section) bool { return p.get("AllowedIPs") == "" }); len(peers) {
	case 0:
		return f, errors.New("it has no [Peer] with AllowedIPs")
	case 1:
		f.peer = *peers[0]
		return f, nil
	}
	return f, errors.New("it has several peers with AllowedIPs, and only one can be the cluster's")
}

// wgQuick writes the configuration of a device. Addresses, the peers' keys and endpoints are those of e; whatever else
// old has, stays. Without a private key the user adds it on the device.
func wgQuick(e api.Enrolment, old wgFile) string {
	iface := old.iface.with("Address", join(hostPrefixes(e.Device.Addresses), e.IPv4Only))
	if iface.get("PrivateKey") == "" {
		iface = slices.Insert(iface, 0, keyComment+e.Device.ID)
	}
	dns := slices.DeleteFunc(slices.Clone(e.DNS), func(s string) bool { return e.IPv4Only && strings.Contains(s, ":") })
	iface = iface.withDefault("DNS", oneLine(strings.Join(dns, ", ")))
	if e.MTU != 0 {
		iface = iface.withDefault("MTU", strconv.Itoa(e.MTU))
	}
	everything := []netip.Prefix{netip.MustParsePrefix("0.0.0.0/0"), netip.MustParsePrefix("::/0")}
	keepalive := strconv.Itoa(e.Keepalive)
	peer := old.peer.with("PublicKey", e.PublicKey).with("PresharedKey", e.PresharedKey).
		withDefault("AllowedIPs", cmp.Or(join(e.AllowedIPs, e.IPv4Only), join(everything, e.IPv4Only))).
		with("Endpoint", oneLine(e.Endpoint)).withDefault("PersistentKeepalive", keepalive)
	text := fmt.Sprintf("%s%s\n[Interface]\n%s\n[Peer]\n%s", titleComment, oneLine(e.Device.Name), iface, peer)
	for _, b := range e.Backups { // no AllowedIPs line: wg(8) refuses an empty one
		peer = section{}.with("PublicKey", b.PublicKey).with("PresharedKey", e.PresharedKey).
			with("Endpoint", oneLine(b.Endpoint)).with("PersistentKeepalive", keepalive)
		text += fmt.Sprintf("\n%s%s\n[Peer]\n%s", backupComment, oneLine(b.Name), peer)
	}
	return text
}

// oneLine escapes what is not printable. Names and endpoints are replicated unchecked, so an evicted gateway may have left
// a line break in one, and wg-quick runs a PostUp line as root.
func oneLine(s string) string {
	quoted := strconv.Quote(s)
	return quoted[1 : len(quoted)-1]
}

// hostPrefixes returns /32 and /128 prefixes.
func hostPrefixes(addresses []string) []netip.Prefix {
	var out []netip.Prefix
	for _, s := range addresses {
		if a, err := netip.ParseAddr(s); err == nil {
			out = append(out, netip.PrefixFrom(a, a.BitLen()))
		}
	}
	return out
}

func join(prefixes []netip.Prefix, ipv4Only bool) string {
	var all []string
	for _, p := range prefixes {
		if p.Addr().Is4() || !ipv4Only {
			all = append(all, p.String())
		}
	}
	return strings.Join(all, ", ")
}
