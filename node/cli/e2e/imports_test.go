package e2e

import (
	"go/parser"
	"go/token"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"gatemesh/node/cli"
)

// mayImport is the picture in ARCHITECTURE.md: which of our packages each of
// our packages may know. "+" before a name: in its tests only.
var mayImport = map[string][]string{
	".": {"node/cli"},
	"node/cli/e2e": {
		"+cluster/disk", "+node/api", "+node/api/agefile", "+node/api/rpc", "+node/cli",
		"+node/internal/access",
	},
	"node/cli": {
		"bench", "node", "node/api", "node/api/agefile", "node/api/rpc", "node/api/wgquick", "node/cli/importer",
		"node/cli/installer", "node/internal/clientkind", "node/internal/membership",
		"node/internal/membership/datadir", "node/internal/monitor/health", "node/internal/problem",
		"packaging", "vpn/agent/command",
	},
	"node": {
		"cluster", "cluster/disk", "cluster/model", "mesh", "mesh/discovery", "node/api", "node/api/rpc",
		"node/internal/access", "node/internal/admin", "node/internal/admin/certificate", "node/internal/expiry",
		"node/internal/membership", "node/internal/membership/datadir", "node/internal/membership/replication",
		"node/internal/monitor/alert", "node/internal/monitor/alert/notify", "node/internal/monitor/devices",
		"node/internal/monitor/diagnostics", "node/internal/monitor/doctor", "node/internal/monitor/flowlog",
		"node/internal/monitor/health", "node/internal/monitor/history", "node/internal/monitor/verdict",
		"node/internal/network", "node/internal/network/dns", "node/internal/network/natsync",
		"node/internal/network/outbound", "node/internal/network/probe", "node/internal/peers",
		"node/internal/problem", "node/internal/rules", "node/internal/service", "node/internal/session",
		"node/internal/session/core", "node/internal/session/deviceport", "node/internal/session/follow",
		"node/internal/vip", "vpn", "vpn/agent/control", "vpn/conntrack", "vpn/filter", "vpn/kernel", "vpn/netstack",
		"vpn/offload", "vpn/tun",
	},
	"node/internal/service": {
		"cluster", "cluster/model", "cluster/placement", "mesh", "node/api", "node/api/agefile", "node/api/rpc",
		"node/api/wgquick", "node/internal/access", "node/internal/clientkind", "node/internal/devicefile",
		"node/internal/directory", "node/internal/expiry", "node/internal/membership",
		"node/internal/membership/datadir", "node/internal/membership/replication", "node/internal/monitor/alert",
		"node/internal/monitor/devices", "node/internal/monitor/diagnostics", "node/internal/monitor/flowlog",
		"node/internal/monitor/history", "node/internal/monitor/metrics", "node/internal/monitor/verdict",
		"node/internal/network/dns", "node/internal/network/outbound", "node/internal/network/probe",
		"node/internal/peers", "node/internal/problem", "node/internal/rules", "node/internal/session",
		"node/internal/session/core", "node/internal/session/deviceport", "node/internal/vip", "vpn",
		"vpn/agent/control", "vpn/filter", "vpn/kernel", "+mesh/meshtest", "+vpn/packet", "+vpn/vpntest",
		"+cluster/crdt", "+cluster/disk", "+node/internal/monitor/alert/notify",
	},
	"node/internal/session": {
		"cluster", "cluster/model", "cluster/placement", "mesh", "node/api", "node/internal/peers",
		"node/internal/session/core", "node/internal/vip", "vpn", "+vpn/vpntest",
	},
	"node/internal/network": {
		"cluster", "cluster/model", "cluster/placement", "mesh", "node/api", "node/internal/network/natsync",
		"node/internal/network/probe", "node/internal/peers", "node/internal/problem", "vpn", "vpn/conntrack",
		"vpn/kernel",
	},
	"node/internal/network/dns": {
		"cluster", "cluster/model", "cluster/placement", "mesh", "node/api", "node/internal/problem", "vpn",
		"vpn/kernel", "vpn/netstack",
	},
	"node/internal/session/follow":     {"cluster", "cluster/model", "vpn", "vpn/agent/control"},
	"node/internal/session/deviceport": {"vpn/agent/control", "vpn/wsconn", "+mesh/meshtest"},
	"node/internal/monitor/history": {
		"cluster/model", "mesh", "node/api", "node/internal/peers", "node/internal/problem", "vpn",
	},
	"node/internal/monitor/flowlog":        {"node/internal/problem", "node/api", "vpn", "vpn/conntrack", "vpn/filter", "+vpn/vpntest"},
	"node/internal/membership/replication": {"node/api", "node/internal/peers", "cluster/disk", "cluster", "mesh"},
	"node/internal/membership/datadir":     {},
	"node/internal/monitor/metrics": {
		"node/api", "node/internal/monitor/devices", "node/internal/monitor/health", "node/internal/network/dns",
		"node/internal/problem", "node/internal/session", "vpn",
	},
	"node/internal/vip": {},
	"node/internal/access": {
		"cluster", "cluster/model", "node/api", "node/internal/directory", "node/internal/network/outbound",
		"node/internal/problem",
	},
	"node/api": {},
	"node/internal/admin": {
		"docs", "node/api", "node/api/rpc", "+node/internal/directory/directorytest", "+node/lab/labtest",
		"+vpn/vpntest",
	},
	"node/internal/admin/apidoc": {"node/api", "node/api/rpc"},
	"node/internal/admin/web": {
		"node/api", "node/internal/admin/apidoc", "node/internal/clientkind", "+cluster/model",
	},
	"node/internal/admin/certificate": {
		"cluster", "cluster/model", "node/api", "node/internal/network/outbound", "node/internal/problem",
	},
	"node/cli/importer":                 {"node/api", "node/cli/importer/sqlite"},
	"node/cli/importer/sqlite":          {},
	"node/internal/monitor/health":      {},
	"node/internal/monitor/diagnostics": {"node/api", "mesh"},

	"node/internal/monitor/alert": {"node/internal/problem", "node/internal/monitor/alert/notify", "node/api", "cluster", "mesh"},
	"node/internal/problem":       {"node/api", "node/internal/peers", "mesh"},
	"node/internal/monitor/verdict": {
		"cluster/model", "cluster/placement", "node/api", "node/internal/clientkind",
		"node/internal/monitor/devices", "node/internal/network/dns", "node/internal/peers", "node/internal/problem",
		"node/internal/session", "node/internal/session/core", "node/internal/vip", "vpn",
	},
	"node/internal/monitor/doctor": {
		"cluster", "cluster/model", "mesh", "mesh/discovery", "node/api", "node/internal/expiry",
		"node/internal/membership", "node/internal/membership/datadir", "node/internal/membership/replication",
		"node/internal/monitor/devices", "node/internal/monitor/verdict", "node/internal/network/probe",
		"node/internal/peers", "node/internal/problem", "node/internal/session", "node/internal/vip", "vpn",
		"vpn/filter", "vpn/kernel", "vpn/netstack", "vpn/tun",
	},
	"node/internal/monitor/alert/notify": {"node/api", "node/internal/network/outbound"},
	"node/internal/network/outbound":     {"vpn/filter"},

	"node/cli/installer": {"node/internal/membership/datadir", "packaging"},
	"docs":               {},
	"packaging":          {"+node/lab/labtest", "+node/api"},

	"vpn/agent/host":  {"vpn/host", "vpn/host/nft"},
	"vpn/agent/proxy": {"vpn/agent/host", "vpn/packet", "vpn/stacklink"},

	"node/internal/session/core": {
		"cluster/model", "cluster/placement", "mesh", "node/api", "node/internal/clientkind", "node/internal/peers",
		"node/internal/vip", "vpn",
	},
	"node/internal/expiry": {"cluster", "cluster/model", "node/api"},

	"node/internal/peers": {
		"cluster/model", "cluster/placement", "mesh", "node/api", "node/internal/vip", "vpn",
	},

	"node/internal/directory":               {"node/api", "node/internal/network/outbound", "+node/internal/directory/directorytest"},
	"node/internal/directory/directorytest": {"node/api"},

	"node/internal/membership": {
		"cluster", "cluster/model", "mesh", "mesh/discovery", "node/api", "node/internal/access",
		"node/internal/membership/datadir", "node/internal/peers", "node/internal/problem", "vpn/filter",
	},
	"node/nodetest": {
		"cluster", "cluster/model", "cluster/placement", "mesh/meshtest", "node", "node/api", "node/api/agefile",
		"node/internal/access", "node/internal/membership", "node/internal/membership/datadir",
		"node/internal/service", "node/internal/vip", "vpn/agent/control", "vpn/filter", "vpn/vpntest",
	},
	"node/api/agefile":         {},
	"node/api/wgquick":         {"node/api", "node/internal/clientkind"},
	"node/internal/clientkind": {},
	"node/lab": {
		"+cluster", "+cluster/disk", "+cluster/model", "+node/api", "+node/api/rpc", "+node/internal/clientkind",
		"+node/internal/membership", "+node/lab/labtest", "+vpn/agent", "+vpn/agent/control", "+vpn/agent/host",
		"+vpn/vpntest",
	},
	"node/lab/labtest":       {},
	"node/lab/labtest/phone": {},
	"cluster":                {"cluster/crdt", "cluster/disk", "cluster/model"},
	"cluster/crdt":           {"cluster/disk"},
	"cluster/disk":           {},
	"cluster/placement":      {"cluster/model"},
	"mesh":                   {"+mesh/meshtest"},
	"mesh/discovery":         {"mesh", "+mesh/meshtest"},
	"mesh/meshtest":          {"mesh", "mesh/discovery"},
	"vpn":                    {"vpn/filter", "vpn/packet", "vpn/poll", "vpn/tun", "vpn/udp", "+vpn/netstack", "+vpn/vpntest"},
	"vpn/conntrack":          {},
	"vpn/tun":                {"vpn/packet", "vpn/poll", "+vpn/packet/packettest"},
	"vpn/tun/tuntest":        {"vpn", "vpn/vpntest"},
	"vpn/packet":             {"+vpn/packet/packettest", "+vpn/vpntest"},
	"vpn/packet/packettest":  {},
	"vpn/netstack":           {"vpn/packet", "vpn/poll", "vpn/stacklink", "vpn/tun", "+vpn/packet/packettest", "+vpn/tun/tuntest", "+vpn/vpntest"},
	"vpn/stacklink":          {"vpn/packet", "+vpn/packet/packettest"},
	"vpn/kernel":             {"vpn/conntrack", "vpn/host", "vpn/host/nft", "vpn/tun", "+vpn/agent/host", "+vpn/tun/tuntest"},
	"vpn/offload":            {"vpn", "vpn/conntrack", "vpn/packet", "vpn/poll", "vpn/tun", "vpn/udp"},
	"vpn/host":               {"vpn/host/nft"},
	"vpn/host/nft":           {"vpn/conntrack"},
	"vpn/filter":             {"+vpn/packet", "+vpn/vpntest"},
	"vpn/udp":                {"vpn/poll"},
	"vpn/poll":               {},
	"vpn/wsconn":             {},
	"vpn/client":             {"+vpn/vpntest"},
	"vpn/vpntest":            {"vpn/client"},
	"bench": {
		"node/api", "node/api/rpc", "vpn/client", "+mesh/meshtest", "+node", "+vpn", "+vpn/vpntest",
	},

	"node/tests/admin": {
		"+cluster", "+cluster/model", "+mesh/meshtest", "+node", "+node/api", "+node/api/agefile", "+node/api/rpc",
		"+node/internal/directory/directorytest", "+node/internal/membership", "+node/internal/membership/datadir",
		"+node/internal/monitor/alert/notify", "+node/internal/problem", "+node/nodetest", "+vpn/agent/control",
		"+vpn/vpntest",
	},
	"node/tests/failover": {
		"+cluster/model", "+cluster/placement", "+mesh", "+mesh/meshtest", "+node", "+node/api",
		"+node/internal/membership", "+node/internal/problem", "+node/nodetest", "+vpn/vpntest",
	},
	"node/tests/members": {
		"+cluster", "+cluster/model", "+mesh", "+node", "+node/api", "+node/api/rpc", "+node/internal/membership",
		"+node/internal/membership/datadir", "+node/internal/monitor/health", "+node/internal/problem", "+node/nodetest",
		"+vpn/filter", "+vpn/vpntest",
	},
	"node/tests/traffic": {
		"+cluster", "+cluster/model", "+mesh", "+mesh/meshtest", "+node", "+node/api", "+node/internal/clientkind",
		"+node/internal/problem", "+node/nodetest", "+vpn/agent/control", "+vpn/conntrack", "+vpn/vpntest",
	},
	"node/agenttest": {"+vpn/agent/identity", "+vpn/client", "+node", "+node/nodetest", "+node/api", "+node/api/wgquick", "+vpn/agent", "+vpn/agent/control", "+vpn/agent/host", "+vpn/vpntest"},

	"vpn/agent/control":  {},
	"vpn/agent/identity": {"vpn/agent/control"},
	"vpn/agent": {
		"vpn/agent/control", "vpn/agent/host", "vpn/agent/identity", "vpn/udp", "vpn/wsconn",
		"+vpn/vpntest",
	},
	"vpn/agent/command":          {"vpn/agent", "vpn/agent/control", "vpn/agent/host", "vpn/agent/identity", "vpn/agent/proxy"},
	"vpn/agent/gatemesh-connect": {"vpn/agent/command", "+vpn/agent/control"},
	"node/api/rpc":               {"node/api"},
	"node/internal/monitor/devices": {
		"cluster", "cluster/model", "cluster/placement", "mesh", "node/api", "node/internal/peers",
		"node/internal/session", "node/internal/session/core", "vpn",
	},
	"node/internal/rules": {
		"cluster", "cluster/model", "node/api", "node/internal/directory", "vpn/filter",
	},
	"node/internal/network/probe": {
		"cluster", "cluster/model", "mesh", "node/api", "node/internal/peers", "node/internal/problem", "vpn",
		"vpn/kernel", "vpn/packet",
	},
	"node/internal/network/natsync": {"mesh", "node/api", "node/internal/problem", "vpn/conntrack"},
	"node/internal/devicefile": {
		"cluster/model", "cluster/placement", "node/api", "node/api/wgquick", "node/internal/clientkind",
		"node/internal/membership", "node/internal/monitor/verdict",
	},
	"cluster/model": {},
}

// layers says which top-level folders the packages of a folder may import besides their own, also in tests. No arrow of mayImport
// can override this rule.
var layers = map[string][]string{"internal": {}, "cluster": {"internal"}, "mesh": {"internal"}, "vpn": {"internal"}}

// sourceFile is a Go file of this module.
type sourceFile struct {
	path, pkg string
	imports   []string // other packages of this module
	foreign   []string // packages of other modules and of the standard library
}

func sourceFiles(t *testing.T) (files []sourceFile) {
	err := filepath.WalkDir(".", func(path string, d fs.DirEntry, err error) error {
		if err != nil || path == "." {
			return err
		}
		if d.IsDir() {
			_, noModule := os.Stat(filepath.Join(path, "go.mod"))
			if noModule == nil || strings.HasPrefix(d.Name(), ".") || d.Name() == "testdata" {
				return filepath.SkipDir
			}
		}
		if !strings.HasSuffix(path, ".go") {
			return nil
		}
		parsed, err := parser.ParseFile(token.NewFileSet(), path, nil, parser.ImportsOnly)
		if err != nil {
			return err
		}
		f := sourceFile{path: path, pkg: filepath.ToSlash(filepath.Dir(path))}
		for _, spec := range parsed.Imports {
			if name, ok := strings.CutPrefix(strings.Trim(spec.Path.Value, `"`), "gatemesh/"); ok && name != f.pkg {
				f.imports = append(f.imports, name)
			} else if !ok {
				f.foreign = append(f.foreign, name)
			}
		}
		files = append(files, f)
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return files
}

func topFolder(pkg string) string {
	folder, _, _ := strings.Cut(pkg, "/")
	return folder
}

// TestImports fails for an import that crosses the layers or is not an arrow of the picture, and for a package or an arrow that
// exists only in the code or only in the picture. Packages of the top-level folder internal need no arrows.
func TestImports(t *testing.T) {
	used := map[string]map[string]bool{} // by package, then by arrow
	for _, f := range sourceFiles(t) {
		allowed, known := mayImport[f.pkg]
		if !known && topFolder(f.pkg) != "internal" {
			t.Errorf("%s: package %s is not in the picture", f.path, f.pkg)
			continue
		}
		if used[f.pkg] == nil {
			used[f.pkg] = map[string]bool{}
		}
		below, layered := layers[topFolder(f.pkg)]
		for _, name := range f.imports {
			arrow := name
			if strings.HasSuffix(f.path, "_test.go") {
				arrow = "+" + name
			}
			used[f.pkg][arrow] = true
			switch folder := topFolder(name); {
			case layered && folder != topFolder(f.pkg) && !slices.Contains(below, folder):
				t.Errorf("%s imports %s: nothing in %s may import anything in %s", f.path, name, topFolder(f.pkg), folder)
			case folder != "internal" && !slices.Contains(allowed, name) && !slices.Contains(allowed, arrow):
				t.Errorf("%s imports %s: not an arrow of the picture", f.path, name)
			}
		}
	}
	for pkg, arrows := range mayImport {
		if used[pkg] == nil {
			t.Errorf("package %s of the picture does not exist", pkg)
		}
		for _, arrow := range arrows {
			if !used[pkg][arrow] {
				t.Errorf("nothing uses the arrow from %s to %q", pkg, arrow)
			}
		}
	}
}

// TestBartIsHidden fails if a package imports bart itself, which would double the time that our packages take to compile.
func TestBartIsHidden(t *testing.T) {
	for _, f := range sourceFiles(t) {
		if f.pkg != "internal/prefixmap" && slices.Contains(f.foreign, "github.com/gaissmai/bart") {
			t.Errorf("%s imports bart; use internal/prefixmap", f.path)
		}
	}
}

// TestEngineImports keeps gVisor, nftables and eBPF out of the engine, the filter, and all packages that they import.
func TestEngineImports(t *testing.T) {
	files := slices.DeleteFunc(sourceFiles(t), func(f sourceFile) bool { return strings.HasSuffix(f.path, "_test.go") })
	reached := []string{"vpn", "vpn/filter"}
	for i := 0; i < len(reached); i++ {
		for _, f := range files {
			if f.pkg != reached[i] {
				continue
			}
			for _, name := range f.imports {
				if !slices.Contains(reached, name) {
					reached = append(reached, name)
				}
			}
			for _, name := range f.foreign {
				if strings.HasPrefix(name, "gvisor.dev/") || strings.Contains(name, "/nftables") || strings.Contains(name, "/ebpf") {
					t.Errorf("%s imports %s, which the engine must not depend on", f.path, name)
				}
			}
		}
	}
}

var (
	fileInDocs = regexp.MustCompile("`((?:[a-z0-9_]+/)+[a-z0-9_]+\\.(?:go|txt|md))`")
	funcInDocs = regexp.MustCompile("`([a-z0-9_/]+\\.go)`, `(\\w+)`:")
	commandIn  = regexp.MustCompile("(?m)(?:^    (?:sudo )?(?:\\./)?|`)gatemesh((?: [a-z][a-z-]*)+)")
)

// TestDocsNameFiles fails if the documentation names a file or function that does not exist, or if one of the ways
// through the code in ARCHITECTURE.md has more files than a newcomer reads.
func TestDocsNameFiles(t *testing.T) {
	pages, err := filepath.Glob("docs/*.md")
	if err != nil {
		t.Fatal(err)
	}
	nested, _ := filepath.Glob("docs/*/*.md") // fails only for a bad pattern
	pages = append(pages, nested...)
	for _, page := range append(pages, "README.md", "ARCHITECTURE.md", "CONTRIBUTING.md", "SECURITY.md") {
		text, err := os.ReadFile(page)
		if err != nil {
			t.Fatal(err)
		}
		for _, m := range fileInDocs.FindAllSubmatch(text, -1) {
			if _, err := os.Stat(string(m[1])); err != nil {
				t.Errorf("%s: %v", page, err)
			}
		}
		for _, m := range funcInDocs.FindAllSubmatch(text, -1) {
			code, err := os.ReadFile(string(m[1]))
			if err == nil && !regexp.MustCompile(`(?m)^func (\([^)]+\) )?`+string(m[2])+`[(\[]`).Match(code) {
				t.Errorf("%s: %s has no function %s", page, m[1], m[2])
			}
		}
		if page != "ARCHITECTURE.md" {
			continue
		}
		if n := strings.Count(string(text), "\n"); n >= 150 {
			t.Errorf("%s has %d lines, want fewer than 150", page, n)
		}
		way := ""
		for line := range strings.Lines(string(text)) {
			if strings.HasPrefix(line, "**") {
				way = strings.TrimSpace(line)
			}
			if strings.HasPrefix(line, "13. ") {
				t.Errorf("%s: %s has more than 12 files", page, way)
			}
		}
	}
}

// TestSecurityNamesTests fails if SECURITY.md relies on a test that does not exist.
func TestSecurityNamesTests(t *testing.T) {
	exists := map[string]bool{}
	declaration := regexp.MustCompile(`(?m)^func (Test\w+)\(`)
	err := filepath.WalkDir(".", func(path string, _ fs.DirEntry, err error) error {
		if err != nil || !strings.HasSuffix(path, "_test.go") {
			return err
		}
		code, err := os.ReadFile(path)
		for _, m := range declaration.FindAllSubmatch(code, -1) {
			exists[string(m[1])] = true
		}
		return err
	})
	page, err2 := os.ReadFile("SECURITY.md")
	named := regexp.MustCompile("`(Test\\w+)`").FindAllSubmatch(page, -1)
	if err != nil || err2 != nil || len(named) == 0 {
		t.Fatalf("%d tests named: %v, %v", len(named), err, err2)
	}
	for _, m := range named {
		if !exists[string(m[1])] {
			t.Errorf("there is no %s", m[1])
		}
	}
}

// upInString matches a line of Go with `gatemesh up` in a string.
var upInString = regexp.MustCompile(`(?m)^[^/\n]*"[^"\n]*\bgatemesh up\b`)

// TestHintsNameCommands fails if a hint, a help text or the documentation names a command that does not exist.
func TestHintsNameCommands(t *testing.T) {
	found, exists := 0, map[string]bool{}
	err := filepath.WalkDir(".", func(path string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() || strings.HasSuffix(path, "_test.go") || (filepath.Ext(path) != ".go" && filepath.Ext(path) != ".md") {
			return err
		}
		text, err := os.ReadFile(path)
		knowsInstallation := strings.HasPrefix(filepath.ToSlash(path), "node/cli/")
		if filepath.Ext(path) == ".go" && !knowsInstallation && upInString.Match(text) {
			t.Errorf("%s: `gatemesh up` is wrong under a service; name only the flag, see api.FlagAdvice", path)
		}
		for _, m := range commandIn.FindAllSubmatch(text, -1) {
			found++
			if exists[string(m[1])] {
				continue
			}
			words := append(append([]string{"gatemesh"}, strings.Fields(string(m[1]))...), "--help")
			exists[string(m[1])] = cli.Main(words, io.Discard, io.Discard) == 0
			if !exists[string(m[1])] {
				t.Errorf("%s: there is no command %q", path, strings.Join(words[:len(words)-1], " "))
			}
		}
		return err
	})
	if err != nil || found < 50 {
		t.Errorf("%d commands found, %v", found, err)
	}
}
