package client

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"

	"gatemesh/internal/fault"
	"gatemesh/vpn/client/control"
)

const (
	secret     = "c2VjcmV0c2VjcmV0c2VjcmV0c2VjcmV0c2VjcmV0MTI="
	sampleFile = "\ufeff# gatemesh: laptop\r\n" + `[Interface]
PrivateKey = ` + secret + `
Address = 100.64.0.2/32, fd00::2
DNS = 100.64.0.1, example.org # inside
PostUp = true

[Peer]
PublicKey = AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=
AllowedIPs = 10.1.2.3/8
AllowedIPs = ::/0
Endpoint = vpn.example.org:51820
PersistentKeepalive = 25

# backup gateway b
[Peer]
PublicKey = AgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgI=
Endpoint = [2001:db8::2]:51820
`
)

func mustParse(t *testing.T, text string) *File {
	t.Helper()
	f, err := ParseFile([]byte(text))
	if err != nil {
		t.Fatal(err)
	}
	return &f
}

func TestParseFile(t *testing.T) {
	f := mustParse(t, sampleFile)
	c := f.state.Config
	for _, field := range []struct {
		name string
		got  any
		want string
	}{
		{"Name", c.Name, "laptop"},
		{"Addresses", c.Addresses, "[100.64.0.2/32 fd00::2/128]"},
		{"Routes", c.Routes, "[10.0.0.0/8 ::/0]"},
		{"DNS", c.DNS, "[100.64.0.1]"},
		{"Domains", c.Domains, "[example.org]"},
		{"order()", f.state.order(), "[vpn.example.org:51820 [2001:db8::2]:51820]"},
		{"Gateways[1].Name", c.Gateways[1].Name, "b"},
		{"Gateways[1].Backup", c.Gateways[1].Backup, "true"},
		{"Ignored", f.Ignored, "[PostUp]"},
	} {
		if got := fmt.Sprint(field.got); got != field.want {
			t.Errorf("after ParseFile, %s = %s, want %s", field.name, got, field.want)
		}
	}
}

// A backup peer may have an unused address, and the file of a phone has no endpoint for the cluster.
func TestParseFileOfOtherKinds(t *testing.T) {
	text := strings.NewReplacer("Endpoint = [", "AllowedIPs = 198.19.3.4/32\nEndpoint = [", "Endpoint = vpn.example.org:51820", "").Replace(sampleFile)
	s := mustParse(t, text).state
	gateways := s.Config.Gateways
	if len(gateways) != 1 || !gateways[0].Backup {
		t.Fatalf("Gateways = %+v, want one backup gateway", gateways)
	}
	if s.Last != gateways[0].Endpoint {
		t.Errorf("Last = %q, want the backup gateway's %q", s.Last, gateways[0].Endpoint)
	}
	if len(s.Config.Routes) != 2 {
		t.Errorf("Routes = %v, want only the cluster's two", s.Config.Routes)
	}
}

func TestParseFileRefuses(t *testing.T) {
	for name, c := range map[string]struct{ old, new, want string }{
		"no private key":          {"PrivateKey = " + secret, "", "it has no private key"},
		"malformed key":           {"PrivateKey = ", "PrivateKey = x", "line 3: expected a key"},
		"key without a name":      {"PrivateKey = ", "", "line 3: not a setting"},
		"no section":              {"[Interface]", "", "line 3: expected [Interface]"},
		"no address":              {"Address = 100.64.0.2/32, fd00::2", "", "it has no address"},
		"key as address":          {"100.64.0.2/32", secret, "line 4: expected IP addresses"},
		"key as domain":           {"example.org #", secret + " #", "line 5: expected IP addresses and domains"},
		"MTU too small":           {"PostUp = true", "MTU = 100", "its MTU"},
		"endpoint without port":   {"vpn.example.org:51820", "vpn.example.org", "line 12: expected HOST:PORT"},
		"backup without endpoint": {"Endpoint = [2001:db8::2]:51820", "", "lacks its PublicKey or its Endpoint"},
		"two peers with routes":   {"Endpoint = [", "AllowedIPs = ::/1\nEndpoint = [", "several peers"},
		"no peer with routes":     {"AllowedIPs = 10.1.2.3/8\nAllowedIPs = ::/0", "", "no [Peer] with AllowedIPs"},
		"too large":               {"true", strings.Repeat("x", MaxFileSize), "larger than"},
	} {
		t.Run(name, func(t *testing.T) {
			_, err := ParseFile([]byte(strings.Replace(sampleFile, c.old, c.new, 1)))
			if err == nil || !strings.Contains(err.Error(), c.want) {
				t.Fatalf("ParseFile = %v, want an error with %q", err, c.want)
			}
			if strings.Contains(strings.ToLower(err.Error()), strings.ToLower(secret[:8])) {
				t.Errorf("ParseFile = %v, which quotes the private key", err)
			}
		})
	}
}

// Whatever is imported must be readable at the next start.
func FuzzParseFile(f *testing.F) {
	f.Add([]byte(sampleFile))
	f.Fuzz(func(t *testing.T, text []byte) {
		file, err := ParseFile(text)
		if err != nil {
			return
		}
		var again State
		saved, err := json.Marshal(file.state)
		if err := errors.Join(err, json.Unmarshal(saved, &again), again.validate()); err != nil {
			t.Fatal(err)
		}
		again.plan(1)
	})
}

// reopen opens and closes a store, and returns its state.
func reopen(t *testing.T, dir string, o OpenOptions) State {
	t.Helper()
	s, err := OpenStore(dir, o)
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	return s.State()
}

// refused fails unless OpenStore returns one line with a hint, and leaves the state file as it is.
func refused(t *testing.T, dir string, o OpenOptions, want string) {
	t.Helper()
	before, _ := os.ReadFile(filepath.Join(dir, stateFile))
	_, err := OpenStore(dir, o)
	e, ok := errors.AsType[*fault.Error](err)
	if !ok || !strings.Contains(e.Error(), want) {
		t.Fatalf("OpenStore = %v, want a *fault.Error with %q", err, want)
	}
	if e.Hint == "" {
		t.Errorf("OpenStore = %q without a hint, want one", e)
	}
	if strings.Contains(e.Error(), "\n") || strings.Contains(e.Error(), secret[:8]) {
		t.Errorf("OpenStore = %q, want one line without the private key", e)
	}
	if after, _ := os.ReadFile(filepath.Join(dir, stateFile)); !bytes.Equal(before, after) {
		t.Errorf("OpenStore has failed with %q, but has changed the state file", want)
	}
}

func TestStoreImport(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "state")
	file := mustParse(t, sampleFile)
	refused(t, dir, OpenOptions{}, "has no device yet")
	s, err := OpenStore(dir, OpenOptions{File: file, Preferred: new("lb:1")})
	if err != nil {
		t.Fatal(err)
	}
	refused(t, dir, OpenOptions{Preferred: new("")}, "another client is running")
	if err := errors.Join(s.Update(func(s *State) { s.Last = "learned:1" }), s.Close()); err != nil {
		t.Fatal(err)
	}
	info, err := os.Stat(filepath.Join(dir, stateFile))
	if err != nil {
		t.Fatal(err)
	}
	if mode := info.Mode().Perm(); runtime.GOOS != "windows" && mode != 0o600 {
		t.Errorf("the state file has the mode %o, want 600", mode)
	}

	// The same file keeps what the client has learned. A renewed file replaces it.
	for _, o := range []OpenOptions{{}, {File: file}} {
		if s := reopen(t, dir, o); s.Last != "learned:1" || s.Preferred != "lb:1" {
			t.Errorf("after a later start, Last = %q and Preferred = %q, want learned:1 and lb:1", s.Last, s.Preferred)
		}
	}
	renewed := mustParse(t, strings.Replace(sampleFile, "vpn.example", "new.example", 1))
	if s := reopen(t, dir, OpenOptions{File: renewed}); s.Last != "new.example.org:51820" || s.Preferred != "lb:1" {
		t.Errorf("after a renewed file, Last = %q and Preferred = %q, want new.example.org:51820 and lb:1", s.Last, s.Preferred)
	}

	// The file of another device needs Replace.
	other := mustParse(t, strings.Replace(sampleFile, secret, "A"+secret[1:], 1))
	refused(t, dir, OpenOptions{File: other}, "another key")
	if s := reopen(t, dir, OpenOptions{File: other, Replace: true, Preferred: new("")}); s.PrivateKey != other.state.PrivateKey || s.Preferred != "" {
		t.Error("the device was not replaced")
	}
}

func TestStoreDamaged(t *testing.T) {
	dir := t.TempDir()
	file := mustParse(t, sampleFile)
	reopen(t, dir, OpenOptions{File: file})
	path := filepath.Join(dir, stateFile)
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	good := string(b)
	write := func(text string) {
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	for _, text := range []string{"", "{}", good[:len(good)/2], strings.Replace(good, secret, secret[1:], 1), strings.Replace(good, "10.0.0.0/8", "", 1)} {
		write(text)
		refused(t, dir, OpenOptions{}, "is damaged")
		reopen(t, dir, OpenOptions{File: file})
		reopen(t, dir, OpenOptions{})
	}
	write(strings.Replace(good, `"format":1`, `"format":2`, 1))
	refused(t, dir, OpenOptions{File: file}, "a newer version")
}

func TestStoreUnwritable(t *testing.T) {
	notDir := filepath.Join(t.TempDir(), "file") // which stops root, too
	if err := os.WriteFile(notDir, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	refused(t, filepath.Join(notDir, "state"), OpenOptions{File: mustParse(t, sampleFile)}, "cannot write to the state directory")
}

// A service names the first key at every boot, also after an eviction has brought a new pin.
func TestOldEnrolKeysAreIgnored(t *testing.T) {
	newKey := func(secret string, pin byte) *control.EnrolKey {
		return &control.EnrolKey{Secret: secret, Pin: control.Pin{pin}, Addresses: []string{"gateway:1"}}
	}
	start := func(s State, o OpenOptions) State {
		s, err := o.startingState(s, State{}, State{})
		if err != nil {
			t.Fatal(err)
		}
		return s
	}
	answered := func(s State, pin byte) State {
		s.accept(control.DeviceAnswer{State: control.DeviceActive, Config: control.Config{ClusterKey: key{pin}, Pin: control.Pin{pin}}}, key{})
		return s
	}
	first, second := newKey("first", 1), newKey("second", 2)
	enrolled := answered(start(State{}, OpenOptions{Key: first, Machine: Machine{ID: "original"}}), 1)
	renewed := answered(start(enrolled, OpenOptions{Key: second}), 2)
	for name, s := range map[string]State{
		"a second key":       renewed,
		"a pushed pin":       answered(enrolled, 2),
		"a replaced device":  answered(start(enrolled, OpenOptions{Key: second, Replace: true}), 2),
		"a copy":             answered(start(renewed, OpenOptions{Machine: Machine{ID: "copy"}}), 2),
		"an unanswered copy": start(renewed, OpenOptions{Machine: Machine{ID: "copy"}}),
	} {
		for _, old := range []*control.EnrolKey{first, newKey("unused", 1)} {
			got := start(s, OpenOptions{Key: old})
			if pin, _ := got.portPin(); pin != (control.Pin{2}) || got.Enrolment.Key.Secret != s.Enrolment.Key.Secret {
				t.Errorf("after %s the old key %q is accepted, want it ignored", name, old.Secret)
			}
		}
		if got := start(s, OpenOptions{Key: newKey("third", 3)}).Enrolment; got.Key.Secret != "third" {
			t.Errorf("after %s a new key is ignored", name)
		}
	}
	if got := start(start(enrolled, OpenOptions{Key: newKey("second", 1)}), OpenOptions{Key: first}); got.Enrolment.Key.Secret != "second" {
		t.Error("after a key with an equal pin the first key is accepted")
	}
}

// install-service names the key, and the service then starts without one.
func TestCopyKeepsANewEnrolKey(t *testing.T) {
	start := func(o OpenOptions, saved, unanswered State) State {
		s, err := o.startingState(saved, unanswered, State{})
		if err != nil {
			t.Fatal(err)
		}
		return s
	}
	original, clone := Machine{ID: "original"}, Machine{ID: "clone"}
	oldKey := &control.EnrolKey{Secret: "old", Pin: control.Pin{1}}
	newKey := &control.EnrolKey{Secret: "new", Pin: control.Pin{2}}
	image := start(OpenOptions{Key: oldKey, Machine: original}, State{}, State{})
	image.accept(control.DeviceAnswer{State: control.DeviceActive, Config: control.Config{Pin: oldKey.Pin}}, key{})

	installed := start(OpenOptions{Key: newKey, Machine: clone}, image, State{})
	s := installed
	for i := range 2 {
		s = start(OpenOptions{Machine: clone}, image, s)
		if got := s.Enrolment.Key.Secret; got != "new" {
			t.Errorf("start %d uses the %q enrol key, want the new one", i, got)
		}
		if s.PrivateKey != installed.PrivateKey {
			t.Errorf("start %d has another private key than the installation", i)
		}
	}
	if start(OpenOptions{Machine: Machine{ID: "third"}}, image, installed).Enrolment.Key.Secret != "old" {
		t.Error("the key of another machine's enrolment is adopted")
	}
	replacement := start(OpenOptions{Key: newKey, Machine: original, Replace: true}, image, State{})
	if start(OpenOptions{Machine: original}, image, replacement).Enrolment.Key.Secret != "old" {
		t.Error("the key of a failed replacement is adopted")
	}
}

func TestRenewedFileKeepsTheKillSwitch(t *testing.T) {
	dir := t.TempDir()
	office := []netip.Prefix{netip.MustParsePrefix("10.99.0.0/24")}
	file := File{state: State{Format: stateFormat, PrivateKey: key{9}, WorkingKey: key{1}, FileEndpoint: "192.0.2.1:1", Config: configOf(1, key{1}, nil)}}
	ports := knownPorts{Key: key{1}, Pin: control.Pin{7}}
	for version := range byte(3) { // the first file, a renewed file, and a file with a new private key
		rekeyed := version == 2
		file.state.FileHash = key{1 + version}
		if rekeyed {
			file.state.PrivateKey = key{8}
		}
		s, err := OpenStore(dir, OpenOptions{File: &file, Replace: rekeyed})
		if err != nil {
			t.Fatal(err)
		}
		if c := s.State().Config; version > 0 && (!c.KillSwitch || !slices.Equal(c.Internal, office)) {
			t.Errorf("file %d gives KillSwitch = %t and Internal = %v, want true and %v", version, c.KillSwitch, c.Internal, office)
		}
		if got := s.State().Ports.Pin; version == 1 && got != ports.Pin {
			t.Error("a renewed file drops the pin, without which the client cannot have its clock reset")
		}
		learn := func(s *State) {
			s.Config.KillSwitch = true
			s.Config.Internal = office
			s.Ports = ports
		}
		if err := errors.Join(s.Update(learn), s.Close()); err != nil {
			t.Fatal(err)
		}
	}
}
