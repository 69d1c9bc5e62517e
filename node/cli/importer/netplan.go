package importer

import (
	"cmp"
	"maps"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"
)

var (
	netplanDirs    = []string{"/run/netplan", "/etc/netplan", "/lib/netplan"}
	netplanTunnels = regexp.MustCompile(`\btunnels["']?\s*:`)
)

// readNetplan reads a tunnel from all of netplan's files. path is their directory, or a file that mentions the tunnel.
func readNetplan(b *builder, path string) (found bool, err error) {
	dir, named := dirAndFile(path)
	if named != "" && filepath.Ext(named) != ".yaml" {
		return false, nil
	}
	tree := newConfigTree(dir, netplanDirs)
	tunnels, err := b.netplanTunnels(tree)
	if err != nil {
		return true, err
	}
	isWireGuard := func(n yamlNode) bool { return n.get("mode").text() == "wireguard" }
	isNamed := func(n yamlNode) bool { return named == "" || filepath.Base(n.file) == named }
	maps.DeleteFunc(tunnels, func(_ string, parts []yamlNode) bool {
		return !slices.ContainsFunc(parts, isWireGuard) || !slices.ContainsFunc(parts, isNamed)
	})
	if len(tunnels) == 0 && named == "" {
		return false, nil
	}
	if _, err := b.choose(path, slices.Sorted(maps.Keys(tunnels))); err != nil {
		return true, err
	}
	b.Server.Kind = "netplan"
	for _, part := range tunnels[b.Interface] {
		if err := b.addTunnel(tree, part); err != nil {
			return true, err
		}
	}
	return true, b.refuseClient()
}

// netplanTunnels returns each tunnel's definitions from all files, keyed by tunnel name.
func (b *builder) netplanTunnels(tree configTree) (map[string][]yamlNode, error) {
	files, err := filesIn(tree.dirs, ".yaml")
	if err == nil {
		files, err = filesWith(files, netplanTunnels)
	}
	tunnels := map[string][]yamlNode{}
	for _, file := range files {
		root, err := b.readYAML(file)
		if err != nil {
			return nil, err
		}
		for name, part := range root.get("network.tunnels").entries {
			tunnels[name] = append(tunnels[name], part)
		}
	}
	return tunnels, err
}

// addTunnel applies a tunnel's definition from one file. Lists extend those of earlier files; other values replace theirs.
func (b *builder) addTunnel(tree configTree, tunnel yamlNode) error {
	for key, value := range tunnel.entries {
		r := b.record(value.where())
		switch key {
		case "key", "keys":
			if value.is(yaml.MappingNode) {
				value = value.get("private")
			}
			earlier := b.Server.PublicKey
			if r.setPrivateKey(b.netplanKey(tree, value.text())); differ(earlier, b.Server.PublicKey) {
				b.warnf(r.where, "this key replaces that of an earlier file")
			}
		case "port":
			b.Server.Port = r.networkdPort(value.text())
		case "mtu":
			b.Server.MTU = r.mtu(value.text())
		case "mark":
			b.hook(r.where, "FwMark", value.text())
		case "addresses":
			r.addAddresses(value.text())
		case "peers":
			if !value.is(yaml.SequenceNode) {
				r.refusef("peers is not a list")
			}
			for i := 0; i < len(value.Content) && r.err == nil; i++ {
				r.check(b.addNetplanPeer(tree, yamlNode{value.Content[i], value.file}))
			}
		}
		if r.err != nil {
			return r.err
		}
	}
	return nil
}

// netplanKey returns a key that is given inline or as a path. A leading slash does not decide it: one in 64 base64 keys has one.
func (b *builder) netplanKey(tree configTree, text string) (key, lacks string) {
	if strings.HasPrefix(text, "/") && !strings.HasSuffix(text, "=") {
		return b.keyFile(tree, text)
	}
	return text, ""
}

func (b *builder) addNetplanPeer(tree configTree, n yamlNode) error {
	r := b.record(n.where())
	r.check(cmp.Or(onlyKeys(n, "keys", "allowed-ips", "endpoint", "keepalive"), onlyKeys(n.get("keys"), "public", "shared")))
	p := peer{where: r.where, allowed: r.allowed(n.get("allowed-ips").text())}
	p.Name, p.Note = nameInComments(yamlComments(n.Node))
	p.PublicKey, p.Endpoint, p.Keepalive = n.get("keys.public").text(), n.get("endpoint").text(), r.keepalive(n.get("keepalive").text())
	if p.PresharedKey, p.lacksPSK = b.netplanKey(tree, n.get("keys.shared").text()); r.err != nil {
		return r.err
	}
	return b.addAsNetworkd(p)
}

func onlyKeys(n yamlNode, known ...string) error {
	for key, value := range n.entries {
		if !slices.Contains(known, key) {
			return refusef(value.where(), "netplan knows "+strings.Join(known, ", "), "unknown setting %s of a peer", quote(key))
		}
	}
	return nil
}

var netplanSetting = regexp.MustCompile(`^[#\s-]*(keys|public|shared|allowed-ips|endpoint|keepalive):|^[#\s]*- ["']?[[:xdigit:].:]+/`)

// yamlComments returns the comment lines above and within a peer, skipping those that belong to a commented-out peer.
func yamlComments(n *yaml.Node) (lines []string) {
	for line := range strings.Lines(n.HeadComment) {
		if lines = append(lines, line); netplanSetting.MatchString(line) {
			lines = nil
		}
	}
	if n.LineComment != "" {
		lines = append(lines, n.LineComment)
	}
	for _, child := range n.Content {
		lines = append(lines, yamlComments(child)...)
	}
	return lines
}
