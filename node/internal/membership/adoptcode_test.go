package membership

import (
	"errors"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/internal/fault"
	"gatemesh/node/internal/membership/datadir"
)

func TestAdoptionCodeText(t *testing.T) {
	form := regexp.MustCompile(`^gmc1(-[a-z2-7]{4}){6}$`)
	seen := map[AdoptionCode]bool{}
	for range 200 {
		c := NewAdoptionCode()
		if seen[c] {
			t.Fatalf("NewAdoptionCode returned %q twice", c)
		}
		seen[c] = true
		if !form.MatchString(c.String()) {
			t.Fatalf("NewAdoptionCode() = %q, want a match for %s", c, form)
		}
		withoutDashes := adoptionCodePrefix + strings.ReplaceAll(c.String()[5:], "-", "")
		for _, s := range []string{c.String(), " " + strings.ToUpper(c.String()) + "\n", withoutDashes} {
			if got, err := ParseAdoptionCode(s); err != nil || got != c {
				t.Fatalf("ParseAdoptionCode(%q) = %q, %v; want %q", s, got, err, c)
			}
		}
	}
}

func TestMistypedAdoptionCode(t *testing.T) {
	c := NewAdoptionCode().String()
	for i := range c {
		b := []byte(c)
		if b[i] == 'a' {
			b[i] = 'b'
		} else {
			b[i] = 'a'
		}
		if _, err := ParseAdoptionCode(string(b)); err == nil {
			t.Errorf("ParseAdoptionCode(%q) succeeded, although letter %d is wrong", b, i)
		}
	}
	for _, s := range []string{
		"", "gmc1-", "secret", "gmc1-aaaa-aaaa-aaaa-aaaa-aaaa-aaaa", c[:len(c)-1], c + "a",
		strings.Repeat("a", 1000),
	} {
		if _, err := ParseAdoptionCode(s); !errors.Is(err, ErrAdoptionCode) {
			t.Errorf("ParseAdoptionCode(%q) = %v, want ErrAdoptionCode", s, err)
		}
	}
}

func TestAdoptionCodeFile(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, datadir.AdoptionFile)
	if c, err := readAdoptionCode(dir); c != "" || err != nil {
		t.Errorf("readAdoptionCode of an empty directory = %q, %v; want neither a code nor an error", c, err)
	}

	want, err := renewAdoptionCode(dir)
	if err != nil {
		t.Fatal(err)
	}
	if got, err := readAdoptionCode(dir); err != nil || got != want {
		t.Errorf("readAdoptionCode = %q, %v; want %q", got, err, want)
	}
	info, err := os.Stat(path)
	if err != nil {
		t.Fatal(err)
	}
	if got := info.Mode().Perm(); got != 0o600 {
		t.Errorf("the file has mode %o, want 600", got)
	}

	// A code that a person has chosen could be guessed.
	if err := os.WriteFile(path, []byte("my own code\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	if c, err := readAdoptionCode(dir); c != "" || !errors.As(err, new(*fault.Error)) {
		t.Errorf("readAdoptionCode of a hand-written file = %q, %v; want only an error with a hint", c, err)
	}
}

func FuzzParseAdoptionCode(f *testing.F) {
	f.Add(NewAdoptionCode().String())
	f.Add("gmc1-aaaa")
	f.Fuzz(func(t *testing.T, s string) {
		if c, err := ParseAdoptionCode(s); err == nil {
			if again, err := ParseAdoptionCode(c.String()); err != nil || again != c {
				t.Fatalf("ParseAdoptionCode(%q) = %q, %v; want the same code", c, again, err)
			}
		}
	})
}

// What the two sides of an adoption send to each other is within bounds if it is accepted.
func FuzzAdoptionMessages(f *testing.F) {
	add := func(v any) {
		b, err := cbor.Marshal(v)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(b)
	}
	add(adoptionInfo{
		Name: "n", Version: "v", Cluster: make([]byte, 16), Devices: 1, Gateways: 2, Connected: 3,
		Key: make([]byte, 32),
	})
	add(adoptionOffer{Token: "gmt1-", Devices: 1, Force: true, By: "n"})
	f.Fuzz(func(t *testing.T, b []byte) {
		if c, err := parseAdoptionInfo(b); err == nil {
			if len(c.Cluster) != 16 || len(c.Key) != 32 {
				t.Errorf("parseAdoptionInfo accepted a cluster ID of %d bytes and a key of %d, want 16 and 32", len(c.Cluster), len(c.Key))
			}
			if len(c.Name) > 64 {
				t.Errorf("parseAdoptionInfo accepted a name of %d bytes, want at most 64", len(c.Name))
			}
			if c.Devices < 0 {
				t.Errorf("parseAdoptionInfo accepted %d devices", c.Devices)
			}
		}
		if o, err := parseAdoptionOffer(b); err == nil {
			if len(o.Token) > maxOfferText {
				t.Errorf("parseAdoptionOffer accepted a token of %d bytes, want at most %d", len(o.Token), maxOfferText)
			}
			if o.Devices < 0 {
				t.Errorf("parseAdoptionOffer accepted %d devices", o.Devices)
			}
		}
	})
}
