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
		if seen[c] || !form.MatchString(c.String()) {
			t.Fatalf("%q", c)
		}
		seen[c] = true
		bare := adoptionCodePrefix + strings.ReplaceAll(c.String()[5:], "-", "")
		for _, s := range []string{c.String(), " " + strings.ToUpper(c.String()) + "\n", bare} {
			if got, err := ParseAdoptionCode(s); err != nil || got != c {
				t.Fatalf("%q: %q, %v", s, got, err)
			}
		}
	}
	c := NewAdoptionCode().String()
	missed := 0
	for i := range c {
		b := []byte(c)
		if b[i] == 'a' {
			b[i] = 'b'
		} else {
			b[i] = 'a'
		}
		if _, err := ParseAdoptionCode(string(b)); err == nil {
			missed++
		}
	}
	if missed > 0 {
		t.Errorf("%d wrong letters pass", missed)
	}
	for _, s := range []string{
		"", "gmc1-", "geheim", "gmc1-aaaa-aaaa-aaaa-aaaa-aaaa-aaaa", c[:len(c)-1], c + "a",
		strings.Repeat("a", 1000),
	} {
		if _, err := ParseAdoptionCode(s); !errors.Is(err, ErrAdoptionCode) {
			t.Errorf("%q: %v", s, err)
		}
	}
}

func TestAdoptionCodeFile(t *testing.T) {
	dir := t.TempDir()
	if c, err := readAdoptionCode(dir); c != "" || err != nil {
		t.Errorf("none: %q, %v", c, err)
	}
	a, err := renewAdoptionCode(dir)
	if got, err2 := readAdoptionCode(dir); err != nil || err2 != nil || got != a {
		t.Errorf("%q, %q, %v, %v", a, got, err, err2)
	}
	if st, err := os.Stat(filepath.Join(dir, datadir.AdoptionFile)); err != nil || st.Mode().Perm() != 0o600 {
		t.Errorf("%v, %v", st.Mode(), err)
	}
	if err := os.WriteFile(filepath.Join(dir, datadir.AdoptionFile), []byte("my own code\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	var hint *fault.Error
	if c, err := readAdoptionCode(dir); c != "" || !errors.As(err, &hint) {
		t.Errorf("of one's own choice: %q, %v", c, err)
	}
}

func FuzzParseAdoptionCode(f *testing.F) {
	f.Add(NewAdoptionCode().String())
	f.Add("gmc1-aaaa")
	f.Fuzz(func(t *testing.T, s string) {
		if c, err := ParseAdoptionCode(s); err == nil {
			if again, err := ParseAdoptionCode(c.String()); err != nil || again != c {
				t.Fatalf("%q: %q is not %q, %v", s, again, c, err)
			}
		}
	})
}

// What the two sides of an adoption send to each other.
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
		if c, err := parseAdoptionInfo(b); err == nil && (len(c.Cluster) != 16 || len(c.Key) != 32 || len(c.Name) > 64 ||
			c.Devices < 0) {
			t.Fatalf("%+v", c)
		}
		if o, err := parseAdoptionOffer(b); err == nil && (len(o.Token) > maxOfferText || o.Devices < 0) {
			t.Fatalf("%+v", o)
		}
	})
}
