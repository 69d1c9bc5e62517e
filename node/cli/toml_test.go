package cli

import (
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/pelletier/go-toml/v2"
	"github.com/urfave/cli/v2"

	"gatemesh/internal/fault"
	"gatemesh/node/api"
)

func TestNearest(t *testing.T) {
	keys := []string{"name", "listen", "mesh", "capacity", "dataplane"}
	for word, want := range map[string]string{
		"nmae": "name", "lisen": "listen", "data-plane": "dataplane", "Listen": "listen", "something": "", "may": "", "": "",
	} {
		if got := api.Nearest(word, keys); got != want {
			t.Errorf("nearest to %q is %q, want %q", word, got, want)
		}
	}
}

// FuzzSettingsFile: what is taken has known keys only; what is refused names its line.
func FuzzSettingsFile(f *testing.F) {
	up := upCommand()
	f.Add([]byte("name = \"a\"\ncapacity = 7\ndebug = true\n"))
	f.Add([]byte("[name]\na = 1\n"))
	f.Add([]byte("lisen = 1"))
	f.Add([]byte("a.b.c = [[1], {x = 2}]"))
	f.Fuzz(func(t *testing.T, b []byte) {
		s := upSettings{c: &cli.Context{Command: up}, file: map[string]string{}}
		err := s.read(b, "FILE")
		if err != nil && !strings.HasPrefix(err.Error(), "FILE:") {
			t.Fatalf("the error %q does not begin with the file's name", err)
		}
		for key := range s.file {
			if err == nil && !slices.Contains(settingKeys(up), key) {
				t.Fatalf("read accepted the unknown key %q", key)
			}
		}
	})
}

// FuzzConfigFile: what was read is written and read again as the same.
func FuzzConfigFile(f *testing.F) {
	f.Add([]byte("format = 1\n[settings]\na = 1\nb = \"x\"\n[[device]]\nname = \"n\"\nkey = \"k\"\naddresses = [\"1.2.3.4\"]\nenabled = false\npreshared-key = \"p\"\n"))
	f.Add([]byte("format = 1\n[[device]]\nnmae = 1\n"))
	f.Add([]byte("format = 2"))
	f.Add([]byte("format = 1\n[[device]]\nnote = ''\nexpires = 2030-01-02 03:04:05Z\nkeepalive = 0\ntags = []\n"))
	f.Add([]byte("format = 1\n[[user]]\ngroups = []\n[[receiver]]\nca = 'c'\n[[enrol-key]]\nexpires = 2030-01-02\nuses = 3\n"))
	known := []string{"a", "b"}
	f.Fuzz(func(t *testing.T, b []byte) {
		cfg, err := fromFile(b, "FILE", known)
		if err != nil {
			var hint *fault.Error
			if !strings.HasPrefix(err.Error(), "FILE:") && !errors.As(err, &hint) {
				t.Fatalf("the error %q does not begin with the file's name", err)
			}
			return
		}
		again, err := toml.Marshal(toFile(cfg))
		if err != nil {
			t.Fatal(err)
		}
		back, err := fromFile(again, "FILE", known)
		if err != nil {
			t.Fatalf("fromFile refuses what toFile has written: %v\n%s", err, again)
		}
		if !slices.EqualFunc(cfg.Devices, back.Devices, sameDevice) {
			t.Fatalf("fromFile = %+v, want %+v; the file:\n%s", back, cfg, again)
		}
	})
}

// An empty detail removes what the device has, so a value of the wrong type must not be read as one.
func TestDetailsInFile(t *testing.T) {
	for line, want := range map[string]string{
		"":                               "map[]",
		"tags = []\nnote = ''":           "map[note: tags:]",
		"keepalive = 25":                 "map[keepalive:25]",
		"expires = 'never'":              "map[expires:]",
		"expires = 2030-01-02 03:04:05Z": "map[expires:2030-01-02T03:04:05Z]",
		"expires = ['2030-01-02']":       "refused",
		"expires = {}":                   "refused",
	} {
		got := "refused"
		if cfg, err := fromFile([]byte("format = 1\n[[device]]\n"+line), "FILE", nil); err == nil {
			got = fmt.Sprint(cfg.Devices[0].Texts())
		}
		if got != want {
			t.Errorf("fromFile reads %q as %s, want %s", line, got, want)
		}
	}
}

// An export keeps its empty sections, and the text of its settings.
func TestExportIsReadBack(t *testing.T) {
	want := api.Config{
		Settings:   map[string]string{"a": "", "b": "007"},
		Networks:   []api.ConfigNetwork{},
		Devices:    []api.ConfigDevice{},
		Sets:       []api.NewSet{},
		Rules:      &api.ConfigRules{},
		Users:      []api.ConfigUser{},
		Receivers:  []api.ConfigReceiver{},
		EnrolKeys:  []api.ConfigEnrolKey{},
		DNSRecords: []api.NewDNSRecord{},
	}
	file, err := toml.Marshal(toFile(want))
	if err != nil {
		t.Fatal(err)
	}
	got, err := fromFile(file, "FILE", []string{"a", "b"})
	if err != nil {
		t.Fatalf("fromFile(%q): %v", file, err)
	}
	if !reflect.DeepEqual(got, want) {
		t.Errorf("fromFile(%q) = %#v, want %#v", file, got, want)
	}
}

func sameDevice(a, b api.ConfigDevice) bool {
	psk := func(d api.ConfigDevice) string {
		if d.PresharedKey == nil {
			return ""
		}
		return *d.PresharedKey
	}
	return a.Name == b.Name && a.Key == b.Key && slices.Equal(a.Addresses, b.Addresses) &&
		reflect.DeepEqual(a.Enabled, b.Enabled) && reflect.DeepEqual(a.Details, b.Details) && psk(a) == psk(b)
}
