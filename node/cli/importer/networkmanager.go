package importer

import (
	"cmp"
	"path/filepath"
	"regexp"
	"strings"

	"gatemesh/internal/printable"
)

const nmPeerPrefix = "wireguard-peer."

var (
	nmWireGuard = regexp.MustCompile(`(?m)^\s*type\s*=\s*wireguard\s*$`)
	nmAddress   = regexp.MustCompile(`^address(es)?\d*$`)
)

// readNetworkManager reads a NetworkManager connection. path is its file or directory.
func readNetworkManager(b *builder, path string) (found bool, err error) {
	files := []string{path}
	if !isDir(path) {
		if data, err := b.readFile(path); err != nil || !matches(nmWireGuard, data) {
			return false, err
		}
	} else if files, err = filesIn(files, ".nmconnection"); err == nil {
		files, err = filesWith(files, nmWireGuard)
	}
	if len(files) == 0 {
		return false, err
	}
	var names []string
	var connections []ini
	taken := map[string]bool{}
	for _, file := range files {
		c, err := b.readINI(file)
		if err != nil {
			return true, err
		}
		name := cmp.Or(c.last("connection", "interface-name").value, c.last("connection", "id").value)
		if taken[name] && name == cmp.Or(b.opts.Interface, name) {
			return true, refusef(path, "give the path of the active connection's file",
				"%s has several connections, among them %s", name, filepath.Base(file))
		}
		names = append(names, name)
		connections = append(connections, c)
		taken[name] = true
	}
	i, err := b.choose(b.path, names)
	if err != nil {
		return true, err
	}
	b.Server.Kind = "NetworkManager"
	b.Files = []string{printable.Text(fileName(files[i]))}
	if err := b.addConnection(fileName(files[i]), connections[i]); err != nil {
		return true, err
	}
	return true, b.refuseClient()
}

func (b *builder) addConnection(file string, c ini) error {
	r := b.record(file)
	r.setPrivateKey(r.nmSecret(c, "wireguard", "private-key"))
	b.Server.Port = r.number("the port", r.at(c.last("wireguard", "listen-port")))
	b.Server.MTU = r.mtu(r.at(c.last("wireguard", "mtu")))
	if c.last("ipv4", "method").value == "shared" {
		b.masquerade(allIPv4, "")
	}
	if c.last("ipv6", "method").value == "shared" {
		b.masquerade(allIPv6, "")
	}
	if mark := c.last("wireguard", "fwmark"); mark.value != "" {
		b.hook(mark.where, "FwMark", mark.value)
	}
	if zone := r.at(c.last("connection", "zone")); zone != "" && zone != "trusted" {
		r.restriction("zone", zone)
	}
	groups := map[string]ini{} // sections with the same name are merged
	for _, s := range c {
		groups[s.name] = append(groups[s.name], s)
	}
	for _, s := range c {
		switch isPeer := strings.HasPrefix(s.name, nmPeerPrefix); {
		case r.err != nil:
			return r.err
		case s.name == "ipv4" || s.name == "ipv6":
			r.addNMAddresses(s)
		case isPeer && s == groups[s.name][0]:
			r.check(b.addNMPeer(groups[s.name]))
		case isPeer:
			b.warnf(s.where(),
				"this section has the key of %s: they are merged into one peer, and later settings override earlier ones",
				groups[s.name][0].where())
		}
	}
	return r.err
}

func (r *record) addNMAddresses(s iniSection) {
	for setting := range s.settings {
		if nmAddress.MatchString(setting.key) {
			value := r.at(setting)
			// the address may be followed by a gateway address
			r.addAddresses(value[:strings.IndexAny(value+",", ",;")])
		}
	}
}

// nmSecret returns a key. If the key is not in the file, the second result gives the reason.
func (r *record) nmSecret(c ini, section, name string) (key, lacks string) {
	const agentOwned, notSaved = 1, 2
	flags := r.number(name+"-flags", r.at(c.last(section, name+"-flags")))
	switch key = r.at(c.last(section, name)); {
	case key == "" && flags&notSaved != 0:
		lacks = "is not saved: NetworkManager asks for it each time"
	case key == "" && flags&agentOwned != 0:
		lacks = "is kept by an agent of the user's session, such as the keyring"
	}
	return key, lacks
}

func (b *builder) addNMPeer(group ini) error {
	s := group[0]
	r := b.record(s.where())
	p := peer{allowed: r.allowed(strings.Split(r.at(group.last(s.name, "allowed-ips")), ";")...)}
	p.Name, p.Note = nameInComments(s.comments)
	p.PublicKey = strings.TrimPrefix(s.name, nmPeerPrefix)
	p.Endpoint = group.last(s.name, "endpoint").value
	p.PresharedKey, p.lacksPSK = r.nmSecret(group, s.name, "preshared-key")
	p.Keepalive = r.keepalive(r.at(group.last(s.name, "persistent-keepalive")))
	r.where = s.where()
	return r.add(p)
}
