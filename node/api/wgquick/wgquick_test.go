package wgquick

import (
	"strings"
	"testing"

	"gatemesh/node/api"
)

var testContents = api.FileContents{
	Device:       api.Device{Name: "laptop", ID: "device=", Addresses: []string{"10.0.0.2"}},
	PublicKey:    "cluster=",
	PresharedKey: "shared=",
	Endpoint:     "a:1",
	Keepalive:    25,
	MTU:          1400,
	Backups:      []api.BackupGateway{{Name: "b", PublicKey: "b=", Endpoint: "b:1"}},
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
	old, err := Parse(strings.ReplaceAll(editedFile, "\n", "\r\n")) // as Notepad saves it
	if err != nil {
		t.Fatalf("Parse: %v", err)
	}
	e := testContents
	e.DNS = []string{"10.1.1.1"}
	e.AllowedIPs = parsePrefixes("10.1.0.0/16, 10.2.0.0/16")
	e.KeptLines = []string{api.LineMTU, api.LineKeepalive}
	if got := Text(e, old); got != renewedFile {
		t.Errorf("Text =\n%s\nwant:\n%s", got, renewedFile)
	}
}

// Renewing the file would lose the peer.
func TestParseRefusesForeignPeer(t *testing.T) {
	if _, err := Parse(editedFile + "[Peer]\nAllowedIPs = 10.3.0.0/16"); err == nil {
		t.Error("Parse accepts a file with a foreign peer, want an error")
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
		if err != nil {
			t.Fatalf("Parse of the renewed file: %v\n%s", err, once)
		}
		if got, want := next.Interface.Get("PrivateKey"), old.Interface.Get("PrivateKey"); got != want {
			t.Errorf("the renewed file has the private key %q, want %q", got, want)
		}
		if twice := Text(testContents, next); twice != once {
			t.Errorf("renewing again gives\n%s\nwant no change of\n%s", twice, once)
		}
	})
}

// Any gateway may have written names and endpoints, also one that was evicted since.
func TestReplicatedTextAddsNoLine(t *testing.T) {
	for _, lineBreak := range []string{"\n", "\r", "\u0085", "\u2028"} {
		text := "x" + lineBreak + "[Interface]" + lineBreak + "PostUp=true"
		e := testContents
		e.Device.Name = text
		e.Endpoint = text
		e.Backups = []api.BackupGateway{{Name: text, Endpoint: text}}
		if file := Text(e, File{}); strings.Contains(file, lineBreak+"PostUp") {
			t.Errorf("Text = %q, want no line that begins with PostUp", file)
		}
	}
}
