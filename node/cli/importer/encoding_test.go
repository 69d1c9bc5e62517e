package importer

import (
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"

	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/unicode"
)

// Each sample gives the same server after Windows has saved all its text files.
func TestSamplesSavedByWindows(t *testing.T) {
	wants, err := filepath.Glob("testdata/*/want.txt")
	must(t, err)
	for _, path := range wants {
		sample := filepath.Base(filepath.Dir(path))
		for name, to := range map[string]encoding.Encoding{
			"UTF-8":  unicode.UTF8BOM,
			"UTF-16": unicode.UTF16(unicode.LittleEndian, unicode.UseBOM),
		} {
			t.Run(sample+"/"+name, func(t *testing.T) {
				t.Chdir(edited(t, sample))
				want, wantErr := Read(".", Options{})
				for file, content := range contentsOf(t, ".") {
					if content == "" || strings.Contains(content, "\x00") { // a directory or a database
						continue
					}
					saved, err := to.NewEncoder().String(strings.ReplaceAll(content, "\n", "\r\n"))
					must(t, err)
					must(t, os.WriteFile(file, []byte(saved), 0o600))
				}
				got, err := Read(".", Options{})
				if !reflect.DeepEqual(got.Server, want.Server) || !reflect.DeepEqual(err, wantErr) {
					t.Errorf("Read = %+v, %v; want %+v, %v", got.Server, err, want.Server, wantErr)
				}
			})
		}
	}
}
