package cluster

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/dgraph-io/badger/v4"
)

// sparseFile is the content of a file. Badger's logs are mostly megabytes of trailing zeros.
type sparseFile struct {
	data string // zeros follow
	size int64
}

func readSparse(path string) (sparseFile, error) {
	f, err := os.Open(path)
	if err != nil {
		return sparseFile{}, err
	}
	defer f.Close()
	var data []byte
	var size int
	for chunk, zeros := make([]byte, 64<<10), make([]byte, 64<<10); ; {
		n, err := f.Read(chunk)
		if err == io.EOF {
			return sparseFile{string(data), int64(size)}, nil
		}
		if err != nil {
			return sparseFile{}, err
		}
		if !bytes.Equal(chunk[:n], zeros[:n]) {
			data = append(append(data, make([]byte, size-len(data))...), chunk[:n]...)
		}
		size += n
	}
}

// filesOf returns the contents of all files except the lock.
func filesOf(t *testing.T, dir string) map[string]sparseFile {
	t.Helper()
	files := map[string]sparseFile{}
	entries, err := os.ReadDir(dir)
	check(t, err)
	for _, e := range entries {
		if f, err := readSparse(filepath.Join(dir, e.Name())); err == nil && e.Name() != "LOCK" {
			files[e.Name()] = f
		}
	}
	return files
}

// copyStore copies the files of a directory as sparse files.
func copyStore(t *testing.T, to, from string) {
	t.Helper()
	check(t, os.MkdirAll(to, 0o700))
	for name, content := range filesOf(t, from) {
		path := filepath.Join(to, name)
		check(t, os.WriteFile(path, []byte(content.data), 0o600))
		check(t, os.Truncate(path, content.size))
	}
}

// crashed returns a store's directory as a crash leaves it, with a table and a log.
func crashed(t *testing.T, devices int) string {
	t.Helper()
	dir, left := t.TempDir(), t.TempDir()
	s, stop := start(t, Config{Dir: dir, Node: testNode(0)})
	fill(t, s, devices)
	stop()
	s, stop = start(t, Config{Dir: dir, Node: testNode(0)})
	for i := range 20 {
		add(t, s, fmt.Sprint("late-", i), testKey(i))
	}
	copyStore(t, left, dir)
	stop()
	return left
}

// A damaged store is refused with the name of the file and not changed, or opened without loss.
func TestDamage(t *testing.T) {
	const devices = 400
	src := crashed(t, devices)
	ways := map[string]func(path string, b []byte) error{
		"emptied":     func(p string, _ []byte) error { return os.Truncate(p, 0) },
		"cut in half": func(p string, b []byte) error { return os.Truncate(p, int64(len(b)/2)) },
		"gone":        func(p string, _ []byte) error { return os.Remove(p) },
		"a directory": func(p string, _ []byte) error { return errors.Join(os.Remove(p), os.Mkdir(p, 0o700)) },
		"flipped": func(p string, b []byte) error {
			last := len(strings.TrimRight(string(b), "\x00"))
			b[last/2] ^= 0x40
			return os.WriteFile(p, b, 0o600)
		},
	}
	// A log that is missing as a whole cannot be noticed.
	unseen := func(name, way string) bool {
		return strings.HasSuffix(name, ".mem") && (way == "gone" || way == "emptied")
	}
	// Badger recreates these files, which hold no data here.
	spare := func(name string) bool { return strings.HasSuffix(name, ".vlog") || name == "DISCARD" }
	for name := range filesOf(t, src) {
		for way, do := range ways {
			if spare(name) && way != "flipped" && way != "a directory" {
				continue
			}
			t.Run(name+" "+way, func(t *testing.T) {
				t.Parallel()
				dir := filepath.Join(t.TempDir(), "store")
				copyStore(t, dir, src)
				path := filepath.Join(dir, name)
				b, err := os.ReadFile(path)
				check(t, err)
				check(t, do(path, b))
				before := filesOf(t, dir)
				s, err := Open(Config{Dir: dir, Node: testNode(0), Log: quiet})
				if err == nil {
					if n := s.CountDevices(); n != devices+20 && !unseen(name, way) {
						t.Errorf("opened with %d devices of %d", n, devices+20)
					}
					check(t, s.Close())
					return
				}
				wantEqual(t, "damaged file", wantErrorAs[*DamageError](t, "Open", err).File, name)
				wantOmits(t, "the error", err.Error(), "\n")
				if !maps.Equal(filesOf(t, dir), before) {
					t.Error("the store was changed")
				}
			})
		}
	}
}

// A log that ends in the middle of a transaction is what a crash leaves. All earlier transactions are kept.
func TestTornLog(t *testing.T) {
	src := crashed(t, 200)
	logs, _ := filepath.Glob(filepath.Join(src, "*.mem"))
	wantLen(t, "logs", logs, 1)
	b, err := os.ReadFile(logs[0])
	check(t, err)
	end := len(strings.TrimRight(string(b), "\x00"))
	for _, cut := range []int{1, 5, 100} {
		dir := filepath.Join(t.TempDir(), "store")
		copyStore(t, dir, src)
		torn := append([]byte(nil), b...)
		clear(torn[end-cut:])
		torn[end-cut] = 7
		check(t, os.WriteFile(filepath.Join(dir, filepath.Base(logs[0])), torn, 0o600))
		s := open(t, Config{Dir: dir, Node: testNode(0)})
		if n := s.CountDevices(); n != 219 {
			t.Errorf("%d devices with the last %d bytes lost, want 219", n, cut)
		}
		checkConsistent(t, s)
	}
}

// A crash that truncates the manifest's record of a flushed table loses nothing, because the log still exists.
func TestTornManifest(t *testing.T) {
	dir, left := t.TempDir(), t.TempDir()
	_, stop := start(t, Config{Dir: dir, Node: testNode(0)})
	stop()
	s, stop := start(t, Config{Dir: dir, Node: testNode(0)})
	fill(t, s, 50)
	before, err := os.ReadFile(filepath.Join(dir, badger.ManifestFilename))
	check(t, err)
	copyStore(t, left, dir)
	stop() // flushes the log to a table and lists it in the manifest
	after, err := os.ReadFile(filepath.Join(dir, badger.ManifestFilename))
	check(t, err)
	tables, _ := filepath.Glob(filepath.Join(dir, "*.sst"))
	for _, path := range tables {
		b, err := os.ReadFile(path)
		check(t, err)
		check(t, os.WriteFile(filepath.Join(left, filepath.Base(path)), b, 0o600))
	}
	for _, cut := range []int{1, 4, len(after) - len(before) - 1} {
		torn := filepath.Join(t.TempDir(), "store")
		copyStore(t, torn, left)
		check(t, os.WriteFile(filepath.Join(torn, badger.ManifestFilename), after[:len(before)+cut], 0o600))
		s, stop := start(t, Config{Dir: torn, Node: testNode(0)})
		if n := s.CountDevices(); n != 50 {
			t.Errorf("record torn after %d bytes: %d devices, want 50", cut, n)
		}
		stop()
		logs, _ := filepath.Glob(filepath.Join(left, "*.mem"))
		lost := filepath.Join(t.TempDir(), "store")
		copyStore(t, lost, left)
		check(t, os.WriteFile(filepath.Join(lost, badger.ManifestFilename), after[:len(before)+cut], 0o600))
		for _, path := range logs {
			check(t, os.Remove(filepath.Join(lost, filepath.Base(path))))
		}
		var damage *DamageError
		if s, err := Open(Config{Dir: lost, Node: testNode(0), Log: quiet}); !errors.As(err, &damage) {
			t.Errorf("Open with a record torn after %d bytes, and no log = %v, want a DamageError", cut, err)
			if err == nil {
				_ = s.Close()
			}
		}
	}
}
