package importer

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	gocmp "github.com/google/go-cmp/cmp"

	"gatemesh/internal/fault"
	"gatemesh/node/api"
)

// TestSamples compares what is read with each want.txt; testdata/README.md has their form.
func TestSamples(t *testing.T) {
	wants, err := filepath.Glob("testdata/*/want.txt")
	if err != nil || len(wants) < 14 {
		t.Fatalf("found %d samples and the error %v, want at least 14 samples", len(wants), err)
	}
	for _, file := range wants {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		dir := filepath.Dir(file)
		for _, block := range strings.Split("\n"+string(text), "\nread ")[1:] {
			paths, want, _ := strings.Cut(block, "\n")
			for path := range strings.FieldsSeq(paths) {
				t.Run(filepath.Base(dir)+"/"+path, func(t *testing.T) { expect(t, filepath.Join(dir, path), Options{}, want) })
			}
		}
	}
}

// expect reads a server and compares it with lines in the form of want.txt.
func expect(t *testing.T, path string, opts Options, want string) Result {
	t.Helper()
	r, err := Read(path, opts)
	var lines []string
	for line := range strings.Lines(want) {
		switch words := strings.Fields(line); {
		case len(words) == 0:
		case words[0] == "refused":
			wantRefusal(t, path, err, words[1:])
			return r
		case words[0] != "warning":
			lines = append(lines, strings.Join(words, " "))
		case !slices.ContainsFunc(r.Warnings, func(w Warning) bool { return hasWords(w.String(), words[1:]) }):
			t.Errorf("Read(%s) has the warnings %q, want one with the words %q", path, r.Warnings, words[1:])
		}
	}
	if err != nil {
		t.Fatal(err)
	}
	slices.Sort(lines)
	if diff := gocmp.Diff(lines, wantLines(r.Server)); diff != "" {
		t.Errorf("Read(%s) (-want +got):\n%s", path, diff)
	}
	checkPromises(t, r)
	return r
}

// wantRefusal fails unless the error of reading path has a hint, and all the words.
func wantRefusal(t *testing.T, path string, err error, words []string) {
	t.Helper()
	e, ok := errors.AsType[*fault.Error](err)
	if !ok {
		t.Errorf("Read(%s) = %v, want a refusal with the words %q", path, err, words)
		return
	}
	if e.Hint == "" {
		t.Errorf("Read(%s) = %v, want a hint", path, err)
	}
	if text := e.Message + " " + e.Hint; !hasWords(text, words) {
		t.Errorf("Read(%s) is refused with %q, want the words %q", path, text, words)
	}
}

func hasWords(text string, words []string) bool {
	return !slices.ContainsFunc(words, func(word string) bool { return !strings.Contains(text, word) })
}

// wantLines returns a server in the form of want.txt, sorted.
func wantLines(s api.WireGuardServer) (lines []string) {
	add := func(words ...string) {
		lines = append(lines, strings.Join(strings.Fields(strings.Join(words, " ")), " "))
	}
	list := func(v any) string { return strings.TrimSuffix(strings.TrimPrefix(fmt.Sprint(v), "["), "]") }
	short := func(key string) string { return key[:min(6, len(key))] }
	field := func(name string, v any) string {
		if v == "" || fmt.Sprint(v) == "0" {
			return ""
		}
		return " " + name + "=" + strings.ReplaceAll(fmt.Sprint(v), " ", ",")
	}
	add("server", cmp.Or(short(s.PrivateKey), "-"), fmt.Sprint(s.Port), list(s.Addresses), field("public", s.Public), field("mtu", s.MTU))
	if d := field("dns", list(s.Defaults.DNS)) + field("mtu", s.Defaults.MTU) + field("routes", list(s.Defaults.AllowedIPs)); d != "" {
		add("defaults", d)
	}
	for _, p := range s.Peers {
		rest := field("psk", short(p.PresharedKey)) + field("behind", list(p.Networks)) + field("endpoint", p.Endpoint) + field("keepalive", p.Keepalive)
		if !p.Expires.IsZero() {
			rest += field("expires", p.Expires.UTC().Format(time.RFC3339))
		}
		if p.Disabled {
			rest += " disabled"
		}
		add("peer", p.Name, short(p.PublicKey), list(p.Addresses), rest)
	}
	slices.Sort(lines)
	return lines
}

// checkPromises checks what holds for every result: nothing is shared, names are valid, and texts can be shown.
func checkPromises(t *testing.T, r Result) {
	t.Helper()
	shown := fmt.Sprint(r.Warnings, r.Hooks, r.Interface, r.Server.Public, r.Server.Defaults)
	taken := map[string]bool{r.Server.PublicKey: true}
	for _, own := range r.Server.Addresses {
		taken[own.Addr().String()] = true
	}
	for _, p := range r.Server.Peers {
		shown += " " + p.Note + " " + p.Endpoint
		if !validName.MatchString(p.Name) {
			t.Errorf("a peer has the invalid name %q", p.Name)
		}
		if len(p.Note) > maxNote {
			t.Errorf("%s has a note of %d bytes, want at most %d", p.Name, len(p.Note), maxNote)
		}
		own := strings.FieldsFunc(fmt.Sprint(p.Addresses, p.Networks), func(r rune) bool { return strings.ContainsRune("[ ]", r) })
		for _, thing := range append(own, "name "+strings.ToLower(p.Name), p.PublicKey) {
			if taken[thing] {
				t.Errorf("%s shares %s with the server or another peer", p.Name, thing)
			}
			taken[thing] = true
		}
	}
	if unfitToShow.MatchString(shown) {
		t.Errorf("a key or a control character in %q", shown)
	}
}

var (
	validName   = regexp.MustCompile(`^[[:alnum:]]([\w.-]{0,61}[[:alnum:]])?$`)
	unfitToShow = regexp.MustCompile(`[[:alnum:]+/]{43}=|\p{Cc}|\p{Cf}`)
)
