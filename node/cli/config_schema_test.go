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
		t.Fatalf("status %d: %s", status, &want)
	}
	if *update {
		if err := os.WriteFile(path, []byte(want.String()), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	is, err := os.ReadFile(path)
	if err != nil || strings.ReplaceAll(string(is), "\r\n", "\n") != want.String() {
		t.Errorf("%s is not what the program prints (%v); run: go test ./node/cli -run TestSchemaPage -update", path, err)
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
			t.Errorf("%s is read as %q", text, value)
		}
	}
}

// A value in the cluster must not become a reference by being exported and applied.
func TestExportEscapesReferences(t *testing.T) {
	for _, stored := range []string{"file:/etc/passwd", "env:PATH", "literal:x", "plain"} {
		cfg := api.Config{Receivers: []api.ConfigReceiver{{Name: "hook", CA: new(stored)}}}
		escapeReferences(&cfg)
		if err := resolveReferences(&cfg, "."); err != nil || *cfg.Receivers[0].CA != stored {
			t.Errorf("%q is read as %.20q, %v", stored, *cfg.Receivers[0].CA, err)
		}
	}
}
