package cli

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"gatemesh/node/api"
)

// TestSchemaPage fails if the published schema is not what the program prints. To update the file:
//
//	go test ./node/cli -run TestSchemaPage -update
func TestSchemaPage(t *testing.T) {
	const path = "../../docs/reference/" + schemaFile
	var want strings.Builder
	if status := Main([]string{"gatemesh", "config", "schema"}, &want, &want); status != exitOK {
		t.Fatalf("`config schema` exits with %d, want %d: %s", status, exitOK, &want)
	}
	if *update {
		if err := os.WriteFile(path, []byte(want.String()), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	published, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if strings.ReplaceAll(string(published), "\r\n", "\n") != want.String() {
		t.Errorf("%s is not what the program prints; run: go test ./node/cli -run TestSchemaPage -update", path)
	}
}

// A file from somebody else must not send this machine's other secrets to a receiver.
func TestReferencesAreConfined(t *testing.T) {
	t.Setenv("GATEMESH_API_TOKEN", "canary")
	dir, outside := t.TempDir(), filepath.Join(t.TempDir(), "token")
	if err := os.WriteFile(outside, []byte("canary"), 0o600); err != nil {
		t.Fatal(err)
	}
	up := filepath.Join("..", filepath.Base(filepath.Dir(outside)), "token")
	_ = os.Symlink(up, filepath.Join(dir, "link")) // Windows may refuse
	for _, text := range []string{"env:GATEMESH_API_TOKEN", "file:" + outside, "file:" + up, "file:link"} {
		if value, err := resolveReference(text, dir, true); err == nil {
			t.Errorf("resolveReference(%q) = %q, want an error", text, value)
		}
	}
}

// A value in the cluster must not become a reference by being exported and applied.
func TestExportEscapesReferences(t *testing.T) {
	for _, stored := range []string{"file:/etc/passwd", "env:PATH", "literal:x", "plain"} {
		cfg := api.Config{Receivers: []api.ConfigReceiver{{Name: "hook", CA: new(stored)}}}
		escapeReferences(&cfg)
		if err := resolveReferences(&cfg, "."); err != nil {
			t.Fatalf("resolveReferences after an export of %q: %v", stored, err)
		}
		if got := *cfg.Receivers[0].CA; got != stored {
			t.Errorf("an exported value is read as %.20q, want %q", got, stored)
		}
	}
}
