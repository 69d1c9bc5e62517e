package winservice

import (
	"bytes"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"unsafe"

	"golang.org/x/sys/windows"
)

// Dir returns the directory for the service's program and state. Only administrators can create it, unlike a directory in
// %ProgramData%.
func (s Service) Dir() (string, error) {
	dir, err := windows.KnownFolderPath(windows.FOLDERID_ProgramFiles, 0)
	return filepath.Join(dir, s.Name), err
}

// CopyProgram copies this program, and the optional files that lie beside it, to Dir, and returns the program's new path. The
// service runs as the system, so other users must not be able to replace these files.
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
			err = os.WriteFile(filepath.Join(dir, name), content, 0o755)
		}
		if err != nil && (i == 0 || !errors.Is(err, fs.ErrNotExist)) {
			return "", err
		}
	}
	return filepath.Join(dir, filepath.Base(program)), nil
}

// MakePrivateDir creates a directory, unless it exists. It inherits no access rights: only the system, administrators and
// this user can enter it. An elevated user is left out, whose other programs must not control a service with that privilege.
func MakePrivateDir(dir string) error {
	if err := os.MkdirAll(filepath.Dir(dir), 0o700); err != nil {
		return err
	}
	rights := "O:BAD:P(A;OICI;FA;;;SY)(A;OICI;FA;;;BA)"
	if token := windows.GetCurrentProcessToken(); !token.IsElevated() {
		user, err := token.GetTokenUser()
		if err != nil {
			return err
		}
		rights = "D:P(A;OICI;FA;;;SY)(A;OICI;FA;;;BA)(A;OICI;FA;;;" + user.User.Sid.String() + ")"
	}
	descriptor, err := windows.SecurityDescriptorFromString(rights)
	if err != nil {
		return err
	}
	path, err := windows.UTF16PtrFromString(dir)
	if err != nil {
		return err
	}
	attributes := windows.SecurityAttributes{SecurityDescriptor: descriptor}
	attributes.Length = uint32(unsafe.Sizeof(attributes))
	if err := windows.CreateDirectory(path, &attributes); err != nil && !errors.Is(err, windows.ERROR_ALREADY_EXISTS) {
		return &os.PathError{Op: "mkdir", Path: dir, Err: err}
	}
	return nil
}
