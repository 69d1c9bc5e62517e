package diagnostics

import (
	"archive/zip"
	"bytes"
	"cmp"
	"compress/gzip"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"regexp"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/fault"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/api"
)

// pseudonyms matches a pseudonym. Its group is the kind, which is all that a test can predict.
var pseudonyms = regexp.MustCompile(`\b(name|host|ipv4|ipv6|key|hidden|bytes|interface)-[a-z2-7]{8}\b`)

var known = Known{Secrets: []string{"s3cr3t-word"}, Names: []string{"Anna Maier", "annas-laptop", "berlin"}, Public: []string{"berlin"}}

func TestScrub(t *testing.T) {
	s := newScrubber(options{}, known)
	for _, c := range []struct {
		text string
		want string // "": the text is unchanged
	}{
		{"berlin at 10.0.0.1:7946, [fd00::1]:53, fe80::1%eth0, 100.64.0.0/10, 0.0.0.0/0 and ::/0", ""},
		{"at 2026-12-26T06:15:59Z v0.0.0-20261226061559-e107f73abcde+dirty read /var/lib/gatemesh/node.key", ""},
		{"from 93.184.216.34:51820 to [2a01:4f8::7]:443.", "from ipv4:51820 to [ipv6]:443."},
		{"enx001122334455 is up", "interface is up"},
		{"fe80::70f2:a2ff:fe1d:d9d1/64", "ipv6/64"},
		{"addr:2001:db8:1:2:3:4:5:6 ::ffff:8.8.8.8 8.8.8.8-9.9.9.9", "addr:ipv6 ::ffff:ipv4 ipv4-ipv4"},
		{"lookup vpn.example.com. for bob@example.org, ANNA and annas-laptop:tcp/22", "lookup host. for name, name and name:tcp/22"},
		{"open /home/bob/data: denied", "open /home/name/data: denied"},
		{`device "berlin" is "hunter \" 2" or "10.0.0.1" or "cut off`, `device "berlin" is "hidden" or "10.0.0.1" or "hidden"`},
		{`Post "https://hooks.example.com/T0/B0?x=1": EOF`, `Post "https://host/…": EOF`},
		{"smtp://bob:pass/word@mail.example.com:25 fails", "smtp://… fails"},
		{"s3cr3t-word 7333637233742d776f7264 Basic Ym9iOnMzY3IzdC13b3Jk", "[secret] [secret] Basic Ym9iOn[secret]"},
		{"gmk1-abcd yAnz5TF+lXXJte14tji3zlMNq+hd2rYUIgJBgB3fBmk= " + fmt.Sprint(make([]byte, 32)), "gmk1-… key key"},
		{"bad -----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----", "bad key"},
		{"raw \xff\x00", "bytes"},
	} {
		got := pseudonyms.ReplaceAllString(s.text(c.text), "$1")
		if want := cmp.Or(c.want, c.text); got != want {
			t.Errorf("text(%q)\n got %s\nwant %s", c.text, got, want)
		}
	}
}

func TestPseudonymStandsForOneNameInOneArchive(t *testing.T) {
	s := newScrubber(options{}, known)
	anna := s.text("anna")
	if got := s.name("Anna"); got != anna {
		t.Errorf("name(Anna) = %s, want %s as in a text", got, anna)
	}
	if s.text("maier") == anna {
		t.Errorf("two names have the pseudonym %s", anna)
	}
	if other := newScrubber(options{Key: [32]byte{1}}, known); other.text("anna") == anna {
		t.Errorf("two archives have the pseudonym %s", anna)
	}
}

// Rendering keeps fixed words and public names, and replaces other names.
func TestRender(t *testing.T) {
	s := newScrubber(options{}, known)
	got, _ := s.render(api.RuleDefaults{Devices: api.Allow})
	if want := `"devices": "allow"`; !strings.Contains(got, want) {
		t.Errorf("render(RuleDefaults) = %s, want %s in it", got, want)
	}
	got, err := s.render(Metrics("# HELP up Whether.\nup{gateway=\"berlin\",device=\"gone\",le=\"0.5\"} 1\n"))
	if err != nil {
		t.Fatalf("render(Metrics): %v", err)
	}
	got = pseudonyms.ReplaceAllString(got, "$1")
	if want := "up{gateway=\"berlin\",device=\"name\",le=\"0.5\"} 1\n"; !strings.HasSuffix(got, want) {
		t.Errorf("render(Metrics) = %q, want %q at its end", got, want)
	}
}

func FuzzScrub(f *testing.F) {
	f.Add(`a "b`, `" https://c/d`)
	s := newScrubber(options{KeepNames: true}, known)
	f.Fuzz(func(t *testing.T, before, after string) {
		if got := s.text(before + known.Secrets[0] + after); strings.Contains(got, known.Secrets[0]) {
			t.Errorf("text leaves the secret in %q", got)
		}
	})
}

func logText(t *testing.T, l *Log) string {
	e, err := l.Read(t.Context())
	return newScrubber(options{}, known).file("log.txt", e, err).Content
}

// The log keeps the last hour without debug lines. A flood stays within the log's size, and displaces no rare line.
func TestLog(t *testing.T) {
	now := time.Unix(0, 0)
	l := NewLog(func() time.Time { return now })
	log := l.Tee(slog.New(slog.DiscardHandler))
	log.Info("too old")
	now = now.Add(time.Hour + time.Second)
	log.Debug("too fine")
	log.With("component", "mesh").Warn("rare", "count", 3, "err", errors.New("no way"), "new", "text", "user", "hunter2", "name", "bob")
	want := `1970-01-01T01:00:01.000Z WARN rare component=mesh count=3 err="no way" new=hidden user=hidden name=name` + "\n"
	if got := pseudonyms.ReplaceAllString(logText(t, l), "$1"); got != want {
		t.Errorf("the log is %q, want %q", got, want)
	}

	// A flood of one message.
	const flood = 3000
	for i := range flood {
		log.Warn("flood", "i", i, "new", strings.Repeat("word ", 1000))
	}
	got := logText(t, l)
	dropped := flood - strings.Count(got, "WARN flood")
	for _, text := range []string{"WARN rare", fmt.Sprintf("# %d lines were dropped", dropped), fmt.Sprint("dropped_before=", dropped), "i=2999 "} {
		if !strings.Contains(got, text) {
			t.Errorf("after a flood the log lacks %q: %.300s", text, got)
		}
	}
	if l.size > logSize {
		t.Errorf("after a flood of one message the log has %d bytes, want at most %d", l.size, logSize)
	}

	// A flood of different messages.
	for i := range flood {
		log.Warn(fmt.Sprint(i, strings.Repeat(" word", 100)))
	}
	read, _ := l.Read(t.Context())
	if l.size > logSize {
		t.Errorf("after a flood of different messages the log has %d bytes, want at most %d", l.size, logSize)
	}
	if e := read.(excerpt); len(e.lines)+e.dropped != 2*flood+1 {
		t.Errorf("the log has %d lines and has dropped %d, want %d in all", len(e.lines), e.dropped, 2*flood+1)
	}
}

func BenchmarkLogFlood(b *testing.B) {
	log := NewLog(time.Now).Tee(slog.New(slog.DiscardHandler))
	err := errors.New("connection refused")
	for b.Loop() {
		log.Warn("flood", "from", "192.0.2.1", "count", 7, "err", err)
	}
}

func collector(words func(context.Context) (Known, error), parts ...Part) *Collector {
	return New(Config{Parts: parts, Known: words, Now: time.Now})
}

func readKnown(context.Context) (Known, error) { return known, nil }

func textPart(name, text string) Part {
	return Part{name, func(context.Context) (any, error) { return Text(text), nil }}
}

func gzipped(text string) []byte {
	var b bytes.Buffer
	w := gzip.NewWriter(&b)
	_, _ = w.Write([]byte(text))
	_ = w.Close()
	return b.Bytes()
}

// Whatever other gateways do, the rest is written, and each of them is named.
func TestCollect(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var long strings.Builder
		for range 4000 {
			long.WriteString(rand.Text() + "\n")
		}
		pieces := 0
		stuck := make(chan struct{})
		defer close(stuck)
		hello := textPart("hello.txt", "hello anna")
		own := collector(readKnown, hello)
		large := collector(readKnown, hello, textPart("long.txt", long.String()))
		locked := collector(func(context.Context) (Known, error) { <-stuck; return Known{}, nil }, hello, Part{"stacks.txt", Goroutines})
		slow := collector(readKnown, Part{"slow.txt", func(context.Context) (any, error) { <-stuck; return Text(""), nil }}, hello)
		via := func(c *Collector) func(context.Context, Request) ([]byte, error) {
			return func(ctx context.Context, q Request) ([]byte, error) { return c.Handle(ctx, gateway.ID{1}, q) }
		}
		answers := func(b []byte, err error) func(context.Context, Request) ([]byte, error) {
			return func(context.Context, Request) ([]byte, error) { return b, err }
		}
		a, err := own.Collect(t.Context(), []Gateway{
			{"own", nil},
			{"large", func(ctx context.Context, q Request) ([]byte, error) { pieces++; return via(large)(ctx, q) }},
			{"locked", via(locked)},
			{"slow", via(slow)},
			{"away", answers(nil, mesh.ErrNotLinked)},
			{"away", answers(nil, errors.New("s3cr3t-word"))},
			{"endless", answers(make([]byte, pieceSize), nil)},
			{"../evil", answers(gzipped(`[{"name":"../../x.sh","content":"x"}]`), nil)},
			{"silent", func(ctx context.Context, _ Request) ([]byte, error) {
				_, err := own.Collect(ctx, nil, api.DiagnosticsQuery{})
				if e, ok := errors.AsType[*fault.Error](err); !ok || e.Code != fault.TooMany {
					t.Errorf("a second Collect at the same time = %v, want the code %s", err, fault.TooMany)
				}
				<-ctx.Done()
				return nil, ctx.Err()
			}},
		}, api.DiagnosticsQuery{})
		if err != nil {
			t.Fatalf("Collect: %v", err)
		}
		z, err := zip.NewReader(bytes.NewReader(a.Zip), int64(len(a.Zip)))
		if err != nil {
			t.Fatal(err)
		}
		read := func(name string) string { b, _ := fs.ReadFile(z, top+name); return string(b) }
		for _, text := range []string{
			"away/ is missing: it is not connected", "away_/ is missing: it is busy", "endless/ is missing: its answer is malformed",
			"_._evil/ is missing: its answer is malformed", "silent/ is missing: it did not answer in time", "0 B  no answer within 12s",
			"texts are hidden",
		} {
			if !strings.Contains(read("README.txt"), text) {
				t.Errorf("README.txt lacks %q:\n%s", text, read("README.txt"))
			}
		}

		// A large report comes in pieces, and its gateway then forgets the report.
		if got := read("large/long.txt"); got != long.String() {
			t.Errorf("large/long.txt has %d bytes, want the part's %d bytes unchanged", len(got), long.Len())
		}
		if pieces < 2 {
			t.Errorf("the large report came in %d pieces, want several", pieces)
		}
		if len(large.offered) > 0 {
			t.Errorf("the gateway still offers %d reports, want none", len(large.offered))
		}

		// All gateways use the same pseudonyms, and a slow part does not hold up the other parts.
		ownHello := read("own/hello.txt")
		if !strings.HasPrefix(ownHello, "hello name-") {
			t.Errorf("own/hello.txt = %q, want a pseudonym for the name", ownHello)
		}
		if got := read("slow/hello.txt"); got != ownHello {
			t.Errorf("slow/hello.txt = %q, want %q", got, ownHello)
		}

		// A gateway whose store hangs does not know the names. It hides its texts, and still sends its stacks.
		if got := read("locked/hello.txt"); strings.Contains(got, "anna") {
			t.Errorf("locked/hello.txt = %q, want no name", got)
		}
		frame := regexp.MustCompile(`\tgatemesh/node/internal/monitor/diagnostics.TestCollect\S* diagnostics_test.go:\d+\n`)
		if got := read("locked/stacks.txt"); !frame.MatchString(got) {
			t.Errorf("locked/stacks.txt lacks this test's frame:\n%s", got)
		}
	})
}

func FuzzReport(f *testing.F) {
	f.Add(`[{"name":"log.txt","content":"x","problem":"\u001b[2J"}]`)
	f.Fuzz(func(t *testing.T, text string) {
		a, err := pack([]result{{gateway: text, report: gzipped(text)}}, time.Now(), false)
		if err != nil {
			t.Skip(err) // a name that is too long for zip
		}
		z, err := zip.NewReader(bytes.NewReader(a.Zip), int64(len(a.Zip)))
		if err != nil {
			t.Fatalf("read the archive: %v", err)
		}
		if strings.Contains(a.Listing(), "\x1b") {
			t.Errorf("Listing = %q, want no escape character", a.Listing())
		}
		for _, f := range z.File {
			if !fs.ValidPath(f.Name) {
				t.Errorf("the archive has the unsafe path %q", f.Name)
			}
		}
	})
}

func FuzzHandle(f *testing.F) {
	f.Add([]byte("\xa1\x66offset\x00"), []byte("\xa1\x66offset\x1a\x00\x01\x11\x70")) // 0 and 70,000
	f.Fuzz(func(t *testing.T, first, second []byte) {
		c := collector(readKnown)
		for _, b := range [][]byte{first, second} {
			q, err := mesh.Decode[Request](b)
			if err != nil {
				continue
			}
			if piece, _ := c.Handle(t.Context(), gateway.ID{}, q); len(piece) > pieceSize {
				t.Errorf("Handle returns %d bytes, want at most %d", len(piece), pieceSize)
			}
		}
	})
}
