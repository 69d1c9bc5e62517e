// Package releasetest gives tests the files that the releases have written.
package releasetest

import (
	"archive/zip"
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
)

// Commits lists the releases, the oldest first. Each has a folder of that name.
var Commits = []string{"eddcc650", "166a9dcc", "a02a82e9", "fd95a8e2", "ba4a4488", "c907a08d", "47fa0855"}

// Dir returns the absolute path of a folder of test data, or of their parent if name is "".
func Dir(name string) string {
	_, self, _, _ := runtime.Caller(0)
	return filepath.Join(filepath.Dir(self), "../../node/cli/e2e/testdata/compatibility", name)
}

// Pack writes the files of a stopped gateway or client to an archive.
func Pack(dir, archive string) error {
	// The next start reserves the ballast again, up to 64 MB.
	if err := os.Remove(filepath.Join(dir, "store", "BALLAST")); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	var b bytes.Buffer
	w := zip.NewWriter(&b)
	if err := errors.Join(w.AddFS(os.DirFS(dir)), w.Close()); err != nil {
		return fmt.Errorf("pack %s: %w", dir, err)
	}
	return os.WriteFile(archive, b.Bytes(), 0o644)
}

// Unpack makes a private directory from an archive.
func Unpack(archive, dir string) error {
	r, err := zip.OpenReader(archive)
	if err != nil {
		return err
	}
	defer r.Close()
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	return os.CopyFS(dir, r)
}
