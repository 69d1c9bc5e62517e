package winservice

import (
	"bytes"
	"errors"
	"io/fs"
	"os"
	"path/filepath"

	"golang.org/x/sys/windows"
)

// Dir returns the directory for the service's program, in %ProgramFiles%. Only administrators can create it.
func (s Service) Dir() (string, error) {
	dir, err := windows.KnownFolderPath(windows.FOLDERID_ProgramFiles, 0)
	return filepath.Join(dir, s.Name), err
}

// CopyProgram copies this program, and the optional files next to it, to Dir, and returns the program's new path. The service
// runs as LocalSystem, so other users must not be able to replace these files.
func (s Service) CopyProgram(optional ...string) (string, error) {
	program, err := os.Executable()
	if err != nil {
		return "", err
	}
	dir, err := s.Dir()
	if err == nil {
		err = os.MkdirAll(dir, 0o755)
	}
	if err != nil {
		return "", err
	}
	for i, name := range append([]string{filepath.Base(program)}, optional...) {
		content, err := os.ReadFile(filepath.Join(filepath.Dir(program), name))
		if installed, _ := os.ReadFile(filepath.Join(dir, name)); err == nil && !bytes.Equal(content, installed) {
			err = replaceFile(filepath.Join(dir, name), content)
		}
		if err != nil && (i == 0 || !errors.Is(err, fs.ErrNotExist)) {
			return "", err
		}
	}
	return filepath.Join(dir, filepath.Base(program)), nil
}

// replaceFile writes a program file. After an error the former file is unchanged.
func replaceFile(path string, content []byte) error {
	temporary := path + ".new"
	defer os.Remove(temporary)
	if err := os.WriteFile(temporary, content, 0o755); err != nil {
		return err
	}
	return os.Rename(temporary, path)
}
