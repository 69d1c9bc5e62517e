package cli

import (
	"bytes"
	"encoding/json"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"testing"
	"unicode/utf8"

	"gatemesh/internal/fault"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
)

// However a text is cut into writes, no control character passes, and JSON keeps its meaning.
func FuzzEscapingWriter(f *testing.F) {
	f.Add("Büro \x1b[1m\r\u009b\u202e\x7f\xff\t日本\n", uint8(2))
	f.Fuzz(func(t *testing.T, text string, cut uint8) {
		write := func(b []byte) string {
			var out bytes.Buffer
			w := &escapingWriter{w: &out}
			at := min(int(cut), len(b))
			_, _ = w.Write(b[:at])
			_, _ = w.Write(b[at:])
			return out.String()
		}
		out := write([]byte(text))
		if harmless := utf8.ValidString(text) && !strings.ContainsFunc(text, controlsTerminal); harmless && out != text {
			t.Errorf("the harmless text %q is written as %q, want it unchanged", text, out)
		}
		if !utf8.ValidString(out) {
			t.Errorf("%q is written as %q, want valid UTF-8", text, out)
		}
		if strings.ContainsAny(out, "\x1b\r\x7f\u009b\u202e") {
			t.Errorf("%q is written as %q, want no control character", text, out)
		}

		var want, got string
		encoded, _ := json.Marshal(text)
		_ = json.Unmarshal(encoded, &want) // differs from text if text is not valid UTF-8
		if err := json.Unmarshal([]byte(write(encoded)), &got); err != nil {
			t.Fatalf("the JSON %s is no longer JSON after it is written: %v", encoded, err)
		}
		if got != want {
			t.Errorf("the written JSON is decoded as %q, want %q", got, want)
		}
	})
}

// Text that another gateway has written reaches the terminal escaped and on one line: in a report, in a table, and in an error.
func TestCommandsEscapeControlCharacters(t *testing.T) {
	const name = "gw\x1b[1m\nforged"
	socket := filepath.Join(t.TempDir(), "s")
	listener, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	server := http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch r.URL.Path {
		case "/v1/evictions":
			_ = json.NewEncoder(w).Encode([]api.Eviction{{Name: name, ID: "01"}})
		case "/v1/sync":
			_ = json.NewEncoder(w).Encode(api.Sync{Peers: []api.SyncPeer{{Name: name}}})
		case "/v1/devices":
			_ = json.NewEncoder(w).Encode([]api.Device{{Name: name}})
		case "/v1/events":
			_ = json.NewEncoder(w).Encode(api.Event{Kind: api.EventUp, Gateway: name})
		default:
			rpc.Refuse(w, fault.Errorf(fault.Unavailable, "", "%s does not answer", name))
		}
	})}
	go func() { _ = server.Serve(listener) }()
	defer server.Close()
	for _, command := range []string{"gateway evicted", "cluster sync", "cluster resync other", "device list", "monitor"} {
		var out bytes.Buffer
		Main(append([]string{"gatemesh", "--socket", socket}, strings.Fields(command)...), &out, &out)
		if strings.Contains(out.String(), "\x1b") {
			t.Errorf("`%s` prints %q, want no escape character", command, &out)
		}
		wantText(t, "the output of `"+command+"`", out.String(), `gw\u001b[1m forged`)
	}
}

func TestTerminalLogEscapesValues(t *testing.T) {
	t.Setenv("NO_COLOR", "")
	var out bytes.Buffer
	newTerminalLog(&out, slog.LevelInfo).Info("joined", "gateway", "gw\x1b[1m", "err", errors.New("gw\x1b[1m"))
	if strings.Contains(out.String(), "gw\x1b") {
		t.Errorf("the log has %q, want no escape character in a value", &out)
	}
	if n := strings.Count(out.String(), `u001b[1m`); n != 2 {
		t.Errorf("the log has %d escaped values, want 2: %q", n, &out)
	}
}
