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
	e := testContents
	e.DNS = []string{"10.1.1.1"}
	e.AllowedIPs = parsePrefixes("10.1.0.0/16, 10.2.0.0/16")
	e.KeptLines = []string{api.LineMTU, api.LineKeepalive}
	if got := Text(e, old); err != nil || got != renewedFile {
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
