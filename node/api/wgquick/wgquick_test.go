package wgquick

import (
	"strings"
	"testing"

	"gatemesh/node/api"
)

var testContents = api.FileContents{
	Device:    api.Device{Name: "laptop", ID: "device=", Addresses: []string{"10.0.0.2"}},
	PublicKey: "cluster=", PresharedKey: "shared=", Endpoint: "a:1", Keepalive: 25, MTU: 1400,
	Backups: []api.BackupGateway{{Name: "b", PublicKey: "b=", Endpoint: "b:1"}},
}

const editedFile = `# gatemesh: former-name
[interface]
privatekey=secret=
Address = 10.0.0.9/32
# the office's resolver
DNS = 10.1.1.1
MTU = 1300

# backup gateway gone
[Peer]
PublicKey = gone=

[Peer] # office
PublicKey = former=
AllowedIPs = 10.1.0.0/16
AllowedIPs = 10.2.0.0/16 # lab
Endpoint = gone:1
PersistentKeepalive = 10
`

const renewedFile = `# gatemesh: laptop
[Interface]
privatekey=secret=
Address = 10.0.0.2/32
# the office's resolver
DNS = 10.1.1.1
MTU = 1300

# backup gateway b
[Peer]
PublicKey = b=
PresharedKey = shared=
AllowedIPs = 198.19.34.12/32
Endpoint = b:1
PersistentKeepalive = 25

[Peer]
PublicKey = cluster=
AllowedIPs = 10.1.0.0/16
AllowedIPs = 10.2.0.0/16 # lab
Endpoint = a:1
PersistentKeepalive = 10
PresharedKey = shared=
`

func TestRenewEditedFile(t *testing.T) {
	old, err := Parse("\ufeff" + strings.ReplaceAll(editedFile, "\n", "\r\n")) // as Notepad saves it
	if got := Text(testContents, old); err != nil || got != renewedFile {
		t.Errorf("error %v, file:\n%s", err, got)
	}
	if _, err := Parse(editedFile + "[Peer]\nAllowedIPs = 10.3.0.0/16"); err == nil {
		t.Error("a foreign peer would be lost")
	}
}

// Renewing keeps the private key, and renewing again changes nothing.
func FuzzRenewFile(f *testing.F) {
	f.Add(editedFile)
	f.Add(Text(testContents, File{}))
	f.Fuzz(func(t *testing.T, text string) {
		old, err := Parse(text)
		if err != nil {
			return
		}
		once := Text(testContents, old)
		next, err := Parse(once)
		if err != nil || next.Interface.Get("PrivateKey") != old.Interface.Get("PrivateKey") || Text(testContents, next) != once {
			t.Errorf("error %v, file:\n%s", err, once)
		}
	})
}

// Any gateway may have written names and endpoints, also one that was evicted since.
func TestReplicatedTextAddsNoLine(t *testing.T) {
	for _, lineBreak := range []string{"\n", "\r", "\u0085", "\u2028"} {
		e, text := testContents, "x"+lineBreak+"[Interface]"+lineBreak+"PostUp=true"
		e.Device.Name, e.Endpoint, e.Backups = text, text, []api.BackupGateway{{Name: text, Endpoint: text}}
		if file := Text(e, File{}); strings.Contains(file, lineBreak+"PostUp") {
			t.Errorf("%q", file)
		}
	}
}

// A renewal must not mistake the default resolver for a line that somebody has added.
func TestRenewDefaultDNS(t *testing.T) {
	byDefault, chosen, split := testContents, testContents, testContents
	byDefault.DNS, byDefault.InsideDNS, byDefault.DefaultDNS = []string{"10.0.0.1"}, true, true
	chosen.DNS = []string{"10.9.9.9"}
	first := Text(byDefault, WithKey("secret="))
	for name, tt := range map[string]struct {
		old  string
		e    api.FileContents
		want string // the DNS line's value
	}{
		"unchanged":         {first, byDefault, "10.0.0.1"},
		"another resolver":  {first, chosen, "10.9.9.9"},
		"no longer offered": {first, split, ""},
		"edited line":       {strings.Replace(first, "DNS = 10.0.0.1", "DNS = 10.1.1.1", 1), chosen, "10.1.1.1"},
		"edited routes":     {strings.Replace(first, "0.0.0.0/0, ::/0", "10.1.0.0/16", 1), byDefault, ""},
	} {
		old, err := Parse(tt.old)
		text := Text(tt.e, old)
		if got := Section(strings.Split(text, "\n")).Get("DNS"); err != nil || got != tt.want {
			t.Errorf("%s: DNS %q, want %q; error %v", name, got, tt.want, err)
		}
		if name == "unchanged" && text != first {
			t.Errorf("the file has changed:\n%s", text)
		}
	}
}

func TestSearchDomainsByKind(t *testing.T) {
	e := testContents
	e.DNS, e.InsideDNS = []string{"10.0.0.1", "fd00::1", "mesh.test"}, true
	fresh := WithKey("secret=")
	withDNS := func(line string) File { return File{Interface: fresh.Interface.With("DNS", line)} }
	for _, c := range []struct {
		kind string
		old  File
		want string
	}{
		{"wg-quick", fresh, "10.0.0.1, fd00::1, mesh.test"},
		{"wireproxy", fresh, "10.0.0.1, fd00::1"},
		{"wireproxy", withDNS("10.9.9.9, ~corp"), "10.9.9.9"},
		{"wireproxy", withDNS("corp"), ""},
	} {
		e.For = c.kind
		if got := Section(strings.Split(Text(e, c.old), "\n")).Get("DNS"); got != c.want {
			t.Errorf("%s, renewed from %q: DNS %q, want %q", c.kind, c.old.Interface.Get("DNS"), got, c.want)
		}
	}
}
