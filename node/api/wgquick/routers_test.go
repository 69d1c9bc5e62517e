package wgquick

import (
	"flag"
	"net/netip"
	"os"
	"slices"
	"strings"
	"testing"

	"gatemesh/node/api"
	"gatemesh/node/internal/clientkind"
)

var update = flag.Bool("update", false, "rewrite testdata/kinds.txt")

const testKey = "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA="

func TestFilesByKind(t *testing.T) {
	var all strings.Builder
	for _, kind := range []string{"android", "openwrt", "mikrotik", "opnsense"} {
		e := testContents
		e.For, e.DNS, e.Device.Addresses = kind, []string{"10.0.0.1", "vpn.internal"}, []string{"10.0.0.2", "fd00::2"}
		all.WriteString("==== " + kind + "\n" + Text(e, WithKey(testKey)))

		e.DNS, e.Backups, e.Endpoint, e.AllowedIPs = nil, nil, "[2001:db8::1]:1", parsePrefixes("10.0.0.0/16, fd00::/64")
		e.Device.Networks = []api.BranchNetwork{{Prefix: netip.MustParsePrefix("10.20.0.0/24")}}
		all.WriteString("==== " + kind + ": a branch of a lone gateway, without the private key\n" + Text(e, File{}))
	}
	const path = "testdata/kinds.txt"
	if *update {
		if err := os.WriteFile(path, []byte(all.String()), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	if want, err := os.ReadFile(path); err != nil || strings.ReplaceAll(string(want), "\r\n", "\n") != all.String() {
		t.Errorf("the files differ from %s (%v); run the test with -update, and review the difference", path, err)
	}
}

// The file may hold the only copy of the private key.
func TestChangeOfKindKeepsKey(t *testing.T) {
	for _, from := range clientkind.Names() {
		e := testContents
		e.For = from
		old, err := Parse(Text(e, WithKey(testKey)))
		for _, e.For = range clientkind.Names() {
			if got, want := Text(e, old), Text(e, WithKey(testKey)); err != nil || !sameLines(got, want) {
				t.Errorf("from %s to %s: error %v, file:\n%s", from, e.For, err, got)
			}
		}
	}
}

func sameLines(a, b string) bool {
	return slices.Equal(slices.Sorted(strings.Lines(a)), slices.Sorted(strings.Lines(b)))
}

// An administrator pastes these files into a root shell. See TestReplicatedTextAddsNoLine.
func TestReplicatedTextAddsNoCommand(t *testing.T) {
	for _, kind := range []string{"openwrt", "mikrotik", "opnsense"} {
		for _, special := range []string{"\n", "\r", "'", `"`, ";", "$", "`", " ", "{", `\`} {
			e, text := testContents, "x"+special+"reboot"
			e.For, e.Device.Name, e.Device.ID, e.PublicKey, e.PresharedKey, e.Endpoint = kind, text, text, text, text, text+":"+text
			e.Backups = []api.BackupGateway{{Name: text, PublicKey: text, Endpoint: e.Endpoint}}
			if file := Text(e, File{}); strings.Contains(file, text) {
				t.Errorf("%q", file)
			}
		}
	}
}

func TestCompact(t *testing.T) {
	if got := Compact("# x\n[Interface]\nPrivateKey = a=\n\nDNS = 10.0.0.1, example.org # y\n"); got != "[Interface]\nPrivateKey=a=\nDNS=10.0.0.1,example.org" {
		t.Errorf("%q", got)
	}
}
