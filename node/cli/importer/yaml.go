package importer

import (
	"regexp"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"
)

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

// expandAliases replaces aliases with their values. It reports false if that exceeds the byte budget left or maxYAMLDepth.
func expandAliases(n *yaml.Node, depth int, left *int) bool {
	if *left -= 1 + len(n.Value) + len(n.HeadComment) + len(n.LineComment); *left < 0 || depth > maxYAMLDepth {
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

// text returns a scalar, the comma-separated items of a sequence, or the first key of a mapping (netplan's form for an address
// with options).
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
