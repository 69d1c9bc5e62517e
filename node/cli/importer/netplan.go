package importer

import (
	"maps"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"

	"gatemesh/internal/textfile"
)

var (
	netplanDirs    = []string{"/run/netplan", "/etc/netplan", "/lib/netplan"}
	netplanTunnels = regexp.MustCompile(`\btunnels["']?\s*:`)
)

// readNetplan reads a tunnel from all of netplan's files. path is their directory, or a file that mentions the tunnel.
func readNetplan(b *builder, path string) (found bool, err error) {
	dir, named := dirAndFile(path)
	switch ext := filepath.Ext(named); {
	case named == "" || ext == ".yaml":
	case strings.EqualFold(ext, ".yaml"):
		return true, refusef(path, "rename it", "netplan reads only files whose names end with .yaml, in lower case")
	default:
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

// addTunnel applies a tunnel's definition from one file. Lists are appended to the lists from earlier files. Other
// values replace the earlier values.
func (b *builder) addTunnel(tree configTree, tunnel yamlNode) error {
	for key, value := range tunnel.entries {
		r := b.record(value.where())
		switch key {
		case "key", "keys":
			if value.is(yaml.MappingNode) {
				value = value.get("private")
			}
			earlier := b.Server.PublicKey
			r.setPrivateKey(b.netplanKey(tree, value.text()))
			if differ(earlier, b.Server.PublicKey) {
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

// netplanKey returns a key that is given either inline or as a file path. A leading slash alone does not identify a
// path, because one in 64 base64 keys starts with a slash.
func (b *builder) netplanKey(tree configTree, text string) (key, lacks string) {
	if strings.HasPrefix(text, "/") && !strings.HasSuffix(text, "=") {
		return b.keyFile(tree, text)
	}
	return text, ""
}

func (b *builder) addNetplanPeer(tree configTree, n yamlNode) error {
	r := b.record(n.where())
	r.check(onlyKeys(n, "keys", "allowed-ips", "endpoint", "keepalive"))
	r.check(onlyKeys(n.get("keys"), "public", "shared"))
	p := peer{where: r.where, allowed: r.allowed(n.get("allowed-ips").text())}
	p.Name, p.Note = nameInComments(yamlComments(n.Node))
	p.PublicKey = n.get("keys.public").text()
	p.Endpoint = n.get("endpoint").text()
	p.Keepalive = r.keepalive(n.get("keepalive").text())
	p.PresharedKey, p.lacksPSK = b.netplanKey(tree, n.get("keys.shared").text())
	if r.err != nil {
		return r.err
	}
	return b.addAsNetworkd(p)
}

func onlyKeys(n yamlNode, known ...string) error {
	for key, value := range n.entries {
		if !slices.Contains(known, key) {
			return refusef(value.where(), "netplan knows "+strings.Join(known, ", "), "unknown setting %s of a peer",
				quote(key))
		}
	}
	return nil
}

var netplanSetting = regexp.MustCompile(`^[#\s-]*(keys|public|shared|allowed-ips|endpoint|keepalive):|^[#\s]*- ["']?[[:xdigit:].:]+/`)

// yamlComments returns the comment lines above and within a peer, skipping those that belong to a commented-out peer.
func yamlComments(n *yaml.Node) (lines []string) {
	for line := range strings.Lines(n.HeadComment) {
		lines = append(lines, line)
		if netplanSetting.MatchString(line) {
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

const (
	maxYAML      = 4 << 20 // bytes, enough for 20,000 peers; the parser takes up to 200 times as much memory
	maxYAMLDepth = 32
)

// yamlNode is a value in a YAML file. Node is nil if the value is absent.
type yamlNode struct {
	*yaml.Node
	file string
}

var yamlErrorLine = regexp.MustCompile(`^yaml: line (\d+):`)

// readYAML parses a file. The parser's errors may quote a secret, so only their line number is reported.
func (b *builder) readYAML(path string) (yamlNode, error) {
	text, err := b.readText(path)
	if err != nil {
		return yamlNode{}, err
	}
	text = textfile.UnixLines(text) // with CRLF, the parser attaches a comment to the wrong peer
	var document yaml.Node
	r, left := b.record(fileName(path)), maxYAML
	if len(text) > maxYAML {
		r.refusef("larger than %d MiB, too large for a server's YAML file", maxYAML>>20)
	} else if err := yaml.Unmarshal([]byte(text), &document); err != nil {
		if m := yamlErrorLine.FindStringSubmatch(err.Error()); m != nil {
			r.where += ":" + m[1]
		}
		r.refusef("this is not valid YAML")
	} else if !expandAliases(&document, 0, &left) {
		r.refusef("too large or too deep once its aliases are expanded")
	}
	if r.err != nil || len(document.Content) == 0 {
		return yamlNode{}, r.err
	}
	return yamlNode{document.Content[0], r.where}, nil
}

// expandAliases replaces aliases with their values. The left argument is the remaining byte budget. expandAliases
// returns false if the expansion exceeds that budget or maxYAMLDepth.
func expandAliases(n *yaml.Node, depth int, left *int) bool {
	*left -= 1 + len(n.Value) + len(n.HeadComment) + len(n.LineComment)
	if *left < 0 || depth > maxYAMLDepth {
		return false
	}
	for i, child := range n.Content {
		if child.Alias != nil {
			n.Content[i] = child.Alias
		}
		if !expandAliases(n.Content[i], depth+1, left) {
			return false
		}
	}
	return true
}

func (n yamlNode) is(kind yaml.Kind) bool { return n.Node != nil && n.Kind == kind }

func (n yamlNode) where() string { return lineOf(n.file, n.Line) }

// entries yields the keys and values of a mapping.
func (n yamlNode) entries(yield func(string, yamlNode) bool) {
	if !n.is(yaml.MappingNode) {
		return
	}
	for pair := range slices.Chunk(n.Content, 2) {
		if !yield(pair[0].Value, yamlNode{pair[1], n.file}) {
			return
		}
	}
}

// get returns the value at a dot-separated path of keys.
func (n yamlNode) get(path string) yamlNode {
	for name := range strings.SplitSeq(path, ".") {
		var next yamlNode
		for key, value := range n.entries {
			if key == name {
				next = value
			}
		}
		n = next
	}
	return n
}

// text returns a scalar, the comma-separated items of a sequence, or the first key of a mapping (netplan's form for an
// address with options).
func (n yamlNode) text() string {
	switch {
	case n.Node == nil || n.Tag == "!!null":
		return ""
	case n.is(yaml.MappingNode) && len(n.Content) > 0:
		return n.Content[0].Value
	case n.is(yaml.SequenceNode):
		var items []string
		for _, item := range n.Content {
			items = append(items, yamlNode{Node: item}.text())
		}
		return strings.Join(items, ",")
	}
	return n.Value
}
