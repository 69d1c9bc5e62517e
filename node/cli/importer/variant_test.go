package importer

import (
	"fmt"
	"io/fs"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"gatemesh/internal/testenv"
)

// variant is a sample after some edits.
type variant struct {
	edits   []edit
	read    string // "": the directory
	opts    Options
	differs []string // pairs of a pattern in the sample's want.txt and what replaces it
	want    string   // further lines
	missing string   // words of the one secret that is missing
	urgent  string   // the key of the one hook that restricts clients
}

// An edit changes the copy of a sample in dir.
type edit func(t testing.TB, dir string)

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func written(name, text string) edit {
	return func(t testing.TB, dir string) {
		must(t, os.MkdirAll(filepath.Dir(filepath.Join(dir, name)), 0o700))
		must(t, os.WriteFile(filepath.Join(dir, name), []byte(expand(text)), 0o600))
	}
}

func substitute(t testing.TB, text, pattern, with string) string {
	re := regexp.MustCompile(pattern)
	if !re.MatchString(text) {
		t.Fatalf("the sample has no match of %q", pattern)
	}
	return re.ReplaceAllString(text, with)
}

func replaced(name, pattern, with string) edit {
	return func(t testing.TB, dir string) {
		written(name, substitute(t, contentsOf(t, dir)[name], pattern, with))(t, dir)
	}
}

func removed(name string) edit {
	return func(t testing.TB, dir string) { must(t, os.Remove(filepath.Join(dir, name))) }
}

func moved(from, to string) edit {
	return func(t testing.TB, dir string) {
		must(t, os.MkdirAll(filepath.Dir(filepath.Join(dir, to)), 0o700))
		must(t, os.Rename(filepath.Join(dir, from), filepath.Join(dir, to)))
	}
}

func resized(name string, size int64) edit {
	return func(t testing.TB, dir string) { must(t, os.Truncate(filepath.Join(dir, name), size)) }
}

// sql has SQLite change a database. In WAL mode the change stays in the log, as with a running manager.
func sql(name string, statements ...string) edit {
	return func(t testing.TB, dir string) {
		testenv.NeedPrograms(t, "sqlite3")
		cmd := exec.Command("sqlite3", name, ".dbconfig no_ckpt_on_close on", "PRAGMA synchronous=OFF")
		for _, s := range statements {
			cmd.Args = append(cmd.Args, expand(s))
		}
		cmd.Dir = dir
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("sqlite3: %v: %s", err, out)
		}
	}
}

// edited returns a temporary copy of a sample, after the edits.
func edited(t testing.TB, sample string, edits ...edit) (dir string) {
	dir = t.TempDir()
	must(t, os.CopyFS(dir, os.DirFS(filepath.Join("testdata", sample))))
	for _, edit := range edits {
		edit(t, dir)
	}
	return dir
}

func contentsOf(t testing.TB, dir string) map[string]string {
	contents := map[string]string{}
	must(t, fs.WalkDir(os.DirFS(dir), ".", func(name string, _ fs.DirEntry, err error) error {
		data, _ := peek(filepath.Join(dir, name)) // none for a directory
		contents[name] = string(data)
		return err
	}))
	return contents
}

var firstServer = regexp.MustCompile(`(?m)^server (.+\n)+`)

// testVariants reads each variant of a sample. Reading must show no secret and change no file.
func testVariants(t *testing.T, sample string, variants map[string]variant) {
	for name, v := range variants {
		t.Run(name, func(t *testing.T) {
			t.Chdir(edited(t, sample, v.edits...)) // or the test's name would be in every message
			before := contentsOf(t, ".")
			want := firstServer.FindString(before["want.txt"])
			for i := 0; i < len(v.differs); i += 2 {
				want = substitute(t, want, v.differs[i], v.differs[i+1])
			}
			r := expect(t, filepath.Clean(v.read), v.opts, expand(v.want+"¶"+want))
			missing := fmt.Sprint(r.Missing)
			if want := min(1, len(v.missing)); len(r.Missing) != want {
				t.Errorf("Read misses %s, want %d secrets", missing, want)
			}
			if !hasWords(missing, strings.Fields(v.missing)) {
				t.Errorf("Read misses %s, want the words %q", missing, v.missing)
			}
			urgent := ""
			for _, h := range r.Hooks {
				if h.Urgent() {
					urgent += h.Key
				}
			}
			if urgent != v.urgent {
				t.Errorf("the urgent hooks are %q, want %q; all hooks: %v", urgent, v.urgent, r.Hooks)
			}
			if _, err := Read(filepath.Clean(v.read), v.opts); strings.Contains(fmt.Sprint(err, missing, r.Warnings), "ppppp") {
				t.Errorf("a secret in %v %s %v", err, missing, r.Warnings)
			}
			if !maps.Equal(before, contentsOf(t, ".")) {
				t.Error("the server's files have changed")
			}
		})
	}
}

func FuzzManagers(f *testing.F) {
	files := []string{
		uiSample + "/" + uiLaptop, uiSample + "/db/server/global_settings.json", easy14Sample + "/wg0.json",
		easy15Sample + "/wg-easy.db", portalSample + "/sqlite.db", accessSample + "/db.sqlite3", accessSample + "/config.yaml",
		networkdSample + "/99-wg0.netdev", networkdSample + "/99-wg0.network", nmSample + "/wg0.nmconnection", netplanSample + "/60-wireguard.yaml",
		"angristan-2025-12/params", "pivpn-4.11.1/configs/clients.txt",
	}
	var dirs []string
	for i, file := range files {
		sample, name, _ := strings.Cut(file, "/")
		files[i] = name
		dirs = append(dirs, edited(f, sample))
		f.Add(uint8(i), contentsOf(f, dirs[i])[name])
	}
	f.Fuzz(func(t *testing.T, n uint8, text string) {
		i := int(n) % len(files)
		written(files[i], text)(t, dirs[i])
		r, err := Read(dirs[i], Options{Interface: "wg0", Passphrase: "x"})
		if unfitToShow.MatchString(fmt.Sprint(err, r.Missing)) {
			t.Errorf("Read returned the error %q and misses %q, want texts that are fit to show", err, r.Missing)
		}
		checkPromises(t, r)
	})
}
