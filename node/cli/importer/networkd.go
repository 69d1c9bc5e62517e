package importer

import (
	"cmp"
	"net/netip"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"gatemesh/internal/wgconf"
)

var networkdDirs = []string{
	"/etc/systemd/network", "/run/systemd/network", "/usr/local/lib/systemd/network", "/usr/lib/systemd/network",
	"/lib/systemd/network",
}

// readNetworkd reads a systemd-networkd interface. The path names the interface's .netdev file. It may also name a
// .network file or a directory, if that identifies a single interface.
func readNetworkd(b *builder, path string) (found bool, err error) {
	dir, named := dirAndFile(path)
	if unit := strings.TrimSuffix(filepath.Clean(dir), ".d"); filepath.Ext(unit) == ".netdev" { // a drop-in
		dir, named = filepath.Dir(unit), filepath.Base(unit)
	}
	ext := filepath.Ext(named)
	if named != "" && ext != ".netdev" && ext != ".network" {
		return false, nil
	}
	tree := newConfigTree(dir, networkdDirs)
	files, err := filesIn(tree.dirs, ".netdev")
	var names, paths []string
	for _, file := range files {
		if ext == ".netdev" && filepath.Base(file) != named {
			continue
		}
		unit, err := newBuilder(file, b.opts).readUnit(tree, file)
		if err != nil {
			return true, err
		}
		name := unit.last("NetDev", "Name").value
		if unit.last("NetDev", "Kind").value == "wireguard" && !slices.Contains(names, name) {
			names = append(names, name)
			paths = append(paths, file)
		}
	}
	if err != nil || (len(names) == 0 && named == "") {
		return false, err
	}
	i, err := b.choose(path, names)
	if err != nil {
		return true, err
	}
	b.Server.Kind = "systemd-networkd"
	if err := b.addNetdev(tree, paths[i]); err != nil {
		return true, err
	}
	if err := b.addNetwork(tree); err != nil {
		return true, err
	}
	return true, b.refuseClient()
}

// readUnit reads a file and its drop-ins.
func (b *builder) readUnit(tree configTree, path string) (unit ini, err error) {
	var dirs []string
	for _, dir := range tree.dirs {
		dirs = append(dirs, filepath.Join(dir, filepath.Base(path)+".d"))
	}
	dropIns, err := filesIn(dirs, ".conf")
	for _, file := range append([]string{path}, dropIns...) {
		sections, err := b.readINI(file)
		if err != nil {
			return nil, err
		}
		unit = append(unit, sections...)
	}
	return unit, err
}

func (b *builder) addNetdev(tree configTree, path string) error {
	unit, err := b.readUnit(tree, path)
	r := b.record(path)
	r.check(err)
	r.setPrivateKey(r.networkdKey(tree, unit, "WireGuard", "PrivateKey"))
	b.Server.Port = r.networkdPort(r.at(unit.last("WireGuard", "ListenPort")))
	b.Server.MTU = r.mtu(r.at(unit.last("NetDev", "MTUBytes")))
	if mark := unit.last("WireGuard", "FirewallMark"); mark.value != "" {
		b.hook(mark.where, "FwMark", mark.value)
	}
	for _, s := range unit {
		switch {
		case r.err != nil:
			return r.err
		case s.disabled:
			if err := b.addNetworkdPeer(tree, s); err != nil {
				b.warnf(s.where(), "the commented-out [WireGuardPeer] is not imported (%v)", err)
			}
		case s.name == "WireGuardPeer":
			r.check(b.addNetworkdPeer(tree, s))
		case s.name != "Match" && s.name != "NetDev" && s.name != "WireGuard":
			b.warnf(s.where(), "the section %s is ignored, as networkd does", quote(s.name))
		}
	}
	return r.err
}

func (r *record) networkdPort(text string) uint16 {
	if text == "auto" {
		return 0
	}
	return r.number("the port", text)
}

// networkdKey returns a key, which may be given as a file, as a systemd credential or inline. If the key is
// unavailable, the second result gives the reason.
func (r *record) networkdKey(tree configTree, unit ini, section, name string) (key, lacks string) {
	if file := r.at(unit.last(section, name+"File")); file != "" {
		return r.b.keyFile(tree, file)
	}
	key = r.at(unit.last(section, name))
	if credential, ok := strings.CutPrefix(key, "@"); ok {
		return r.b.keyFile(tree, "/etc/credstore/"+credential)
	}
	return key, ""
}

func (b *builder) addNetworkdPeer(tree configTree, s iniSection) error {
	r, p, unit := b.record(s.where()), peer{where: s.where()}, ini{s}
	for setting := range s.settings {
		if setting.key == "AllowedIPs" {
			p.allowed = append(p.allowed, r.allowed(r.at(setting))...)
		} else if !networkdPeerSetting.MatchString(setting.key + "=") {
			b.warnf(setting.where, "the unknown setting %s is ignored, as networkd does", quote(setting.key))
		}
	}
	key, lacks := r.networkdKey(tree, unit, s.name, "PublicKey")
	if lacks != "" {
		r.refusef("the public key %s", lacks)
	}
	p.PublicKey = key
	p.Disabled = s.disabled
	p.Endpoint = unit.last(s.name, "Endpoint").value
	p.Name, p.Note = nameInComments(s.comments)
	p.PresharedKey, p.lacksPSK = r.networkdKey(tree, unit, s.name, "PresharedKey")
	if p.Disabled && p.lacksPSK != "" {
		r.refusef("the preshared key %s", p.lacksPSK) // --running cannot supply it for a disabled peer
	}
	p.Keepalive = r.keepalive(r.at(unit.last(s.name, "PersistentKeepalive")))
	if r.err != nil {
		return r.err
	}
	return b.addAsNetworkd(p)
}

// addAsNetworkd adds a peer with networkd's precedence: if two peers have the same key or allowed IP, the first peer
// wins. This is the opposite of wg, because networkd passes peers to the kernel in reverse order.
func (b *builder) addAsNetworkd(p peer) error {
	if p.Disabled {
		return b.add(p)
	}
	if first := b.byKey[p.PublicKey]; first != nil && !first.Disabled {
		b.warnf(p.where, "this peer is left out: it has the key of %s (%s), and networkd uses the first peer with a key", first, first.where)
		return nil
	}
	p.allowed = slices.DeleteFunc(slices.Clone(p.allowed), func(prefix netip.Prefix) bool {
		first := b.holders[prefix.Masked()]
		if first != nil {
			b.warnf(p.where, "%s loses %s to %s: if two peers list an allowed IP, networkd gives it to the first",
				&p, prefix.Masked(), first)
		}
		return first != nil
	})
	return b.add(p)
}

// addNetwork applies the first .network file that matches the interface.
func (b *builder) addNetwork(tree configTree) error {
	files, err := filesIn(tree.dirs, ".network")
	for _, file := range files {
		other := newBuilder(file, b.opts)
		unit, err := other.readUnit(tree, file)
		if err != nil {
			b.warnf(file, "this file was skipped when looking for the server's addresses (%v)", err)
		}
		if !unitMatches(unit, b.Interface) {
			continue
		}
		b.Files = append(b.Files, other.Files...)
		r := b.record(file)
		for _, s := range append(sinceReset(unit.all("Network", "Address")), unit.all("Address", "Address")...) {
			r.addAddresses(r.at(s))
		}
		b.Server.MTU = cmp.Or(r.mtu(r.at(unit.last("Link", "MTUBytes"))), b.Server.MTU)
		masquerade := unit.last("Network", "IPMasquerade").value
		if !slices.Contains([]string{"", "no", "false", "off", "0", "ipv6"}, masquerade) {
			b.masquerade(allIPv4, "")
		}
		if masquerade == "ipv6" || masquerade == "both" {
			b.masquerade(allIPv6, "")
		}
		return r.err
	}
	return err
}

// sinceReset returns the settings after the last empty assignment, which resets the list.
func sinceReset(list []iniSetting) []iniSetting {
	for i, s := range slices.Backward(list) {
		if s.value == "" {
			return list[i+1:]
		}
	}
	return list
}

// unitMatches reports whether [Match] selects the named WireGuard interface. Conditions on the host are assumed to
// hold.
func unitMatches(unit ini, name string) (matches bool) {
	properties := map[string]string{
		"Name": name, "Type": "wireguard", "Kind": "wireguard", "Driver": "wireguard", "MACAddress": "", "Path": "",
	}
	for key, value := range properties {
		wanted, found := false, false
		for _, s := range sinceReset(unit.all("Match", key)) {
			patterns, inverted := strings.CutPrefix(s.value, "!")
			hit := slices.ContainsFunc(strings.Fields(patterns), func(pattern string) bool {
				ok, _ := filepath.Match(strings.Trim(pattern, `"'`), value) // an invalid pattern matches nothing
				return ok
			})
			if hit && inverted {
				return false
			}
			matches = true
			wanted = wanted || !inverted
			found = found || hit
		}
		if wanted && !found {
			return false
		}
	}
	return matches
}

// iniSection is a section of a networkd or NetworkManager file. Unlike in wg's files, case and blanks are significant,
// and comments must be on their own lines.
type iniSection struct {
	*section
	file, name string
}

// iniSetting is a line of an [iniSection].
type iniSetting struct{ where, key, value string }

func (s iniSection) where() string { return lineOf(s.file, s.heading.Number) }

func (s iniSection) settings(yield func(iniSetting) bool) {
	for _, l := range s.lines {
		key, value, _ := strings.Cut(l.Code, "=")
		if !yield(iniSetting{lineOf(s.file, l.Number), strings.TrimSpace(key), strings.TrimSpace(value)}) {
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

// last returns the last setting of key in the named sections, which is the one in effect. It returns the zero value if
// there is none.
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

var networkdPeerSetting = regexp.MustCompile(
	`^((Public|Preshared)Key(File)?|AllowedIPs|Endpoint|PersistentKeepalive|RouteTable|RouteMetric)\s*=`)

// readINI returns the sections of a file, including [WireGuardPeer] sections that are commented out.
func (b *builder) readINI(path string) (f ini, err error) {
	lines, err := b.readINILines(path)
	var sections []*section
	var live, last *section // as in splitSections
	var comments []wgconf.Line
	for _, l := range lines {
		written := l
		disabled := l.Code == ""
		if disabled {
			l.Code, l.Comment = strings.TrimLeft(l.Comment, "#; \t"), ""
		}
		switch isPeer := l.Code == "[WireGuardPeer]"; {
		case isPeer || (!disabled && l.Code[0] == '[' && strings.HasSuffix(l.Code, "]")):
			name := l.Code[1 : len(l.Code)-1]
			isPeer = isPeer || strings.HasPrefix(name, nmPeerPrefix)
			last = &section{
				heading:  wgconf.Line{Number: l.Number, Spaced: l.Spaced},
				isPeer:   isPeer,
				disabled: disabled,
				above:    comments,
			}
			sections = append(sections, last)
			f = append(f, iniSection{last, fileName(path), name})
			if !disabled {
				live = last
			}
		case !disabled && (live == nil || l.Code[0] == '[' || !strings.Contains(l.Code, "=")):
			return nil, refusef(lineOf(fileName(path), l.Number), "correct it, or "+hintShowconf,
				"unknown line: neither a [section] nor a setting in one")
		case !disabled:
			live.add(l, comments)
		case last != nil && last.disabled && networkdPeerSetting.MatchString(l.Code):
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

// readINILines returns the lines of a file, each either code or a comment. A trailing backslash continues a line of
// code.
func (b *builder) readINILines(path string) (lines []wgconf.Line, err error) {
	text, err := b.readText(path)
	if err != nil {
		return nil, err
	}
	split, err := splitLines(fileName(path), text)
	var begun []string
	for i, l := range split {
		text := strings.TrimSpace(l.Code + " " + l.Comment)
		isComment := text == "" || text[0] == '#' || text[0] == ';'
		continues := isComment || (strings.HasSuffix(text, `\`) && !strings.HasSuffix(text, `\\`))
		if isComment {
			lines = append(lines, wgconf.Line{Number: l.Number, Comment: text, Spaced: l.Spaced})
		} else {
			begun = append(begun, strings.TrimSuffix(text, `\`))
		}
		if begun != nil && (!continues || i+1 == len(split) || split[i+1].Spaced) {
			lines = append(lines, wgconf.Line{Number: l.Number, Code: strings.Join(begun, " "), Spaced: l.Spaced})
			begun = nil
		}
	}
	return lines, err
}
