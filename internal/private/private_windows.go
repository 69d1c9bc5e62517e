package private

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"unsafe"

	"golang.org/x/sys/windows"
	"golang.zx2c4.com/wireguard/ipc/namedpipe"
)

// MakeDir creates a directory and its parents. The directory inherits no access rights: only the system, administrators
// and this user can enter it. An existing directory gets these rights if it is empty. Every user may create directories
// and files in %ProgramData%, so MakeDir checks an existing directory. It fails if the directory is a link, if it
// grants access to another user, or if another user owns it or one of its entries.
func MakeDir(dir string) error {
	if err := os.MkdirAll(filepath.Dir(filepath.Clean(dir)), 0o700); err != nil {
		return err
	}
	descriptor, err := securityDescriptor()
	if err != nil {
		return err
	}
	path, err := windows.UTF16PtrFromString(dir)
	if err != nil {
		return err
	}
	attributes := windows.SecurityAttributes{SecurityDescriptor: descriptor}
	attributes.Length = uint32(unsafe.Sizeof(attributes))
	if err = windows.CreateDirectory(path, &attributes); errors.Is(err, windows.ERROR_ALREADY_EXISTS) {
		err = adoptDir(dir, descriptor)
	}
	if err != nil {
		return &fs.PathError{Op: "mkdir", Path: dir, Err: err}
	}
	return nil
}

// adoptDir checks an existing directory and its entries. An empty directory first gets the descriptor's access list.
func adoptDir(dir string, descriptor *windows.SECURITY_DESCRIPTOR) error {
	h, err := openSecurity(dir)
	if err != nil {
		return err
	}
	defer windows.CloseHandle(h)
	if err := checkOwner(h); err != nil {
		return err
	}
	if err := checkNoLink(dir); err != nil {
		return err
	}
	if isEmpty(dir) {
		list, _, err := descriptor.DACL()
		if err != nil {
			return err
		}
		const protectedList = windows.DACL_SECURITY_INFORMATION | windows.PROTECTED_DACL_SECURITY_INFORMATION
		if err := windows.SetNamedSecurityInfo(dir, windows.SE_FILE_OBJECT, protectedList,
			nil, nil, list, nil); err != nil {
			return err
		}
	}
	// Check again: before the access list was set, another user could have made the directory a junction or put a file
	// into it.
	if err := checkNoLink(dir); err != nil {
		return err
	}
	if err := checkAccessList(h); err != nil {
		return err
	}
	return checkEntries(dir)
}

// openSecurity opens a file or directory for reading its owner and access list. It follows no link.
func openSecurity(name string) (windows.Handle, error) {
	path, err := windows.UTF16PtrFromString(name)
	if err != nil {
		return 0, err
	}
	const share = windows.FILE_SHARE_READ | windows.FILE_SHARE_WRITE
	const flags = windows.FILE_FLAG_BACKUP_SEMANTICS | windows.FILE_FLAG_OPEN_REPARSE_POINT
	return windows.CreateFile(path, windows.READ_CONTROL, share, nil, windows.OPEN_EXISTING, flags, 0)
}

// checkNoLink fails for a junction or symbolic link, whose access list says nothing about its target.
func checkNoLink(dir string) error {
	path, err := windows.UTF16PtrFromString(dir)
	if err != nil {
		return err
	}
	attributes, err := windows.GetFileAttributes(path)
	if err == nil && attributes&windows.FILE_ATTRIBUTE_REPARSE_POINT != 0 {
		return errors.New("it is a link to another directory")
	}
	return err
}

// checkEntries fails if an entry of a directory belongs to another user.
func checkEntries(dir string) error {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	for _, e := range entries {
		h, err := openSecurity(filepath.Join(dir, e.Name()))
		if err == nil {
			err = errors.Join(checkOwner(h), windows.CloseHandle(h))
		}
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("%s: %w (if you trust the file, `icacls FILE /setowner *S-1-5-32-544` gives it to the administrators)", e.Name(), err)
		}
	}
	return nil
}

func isEmpty(dir string) bool {
	entries, err := os.ReadDir(dir)
	return err == nil && len(entries) == 0
}

// ReadFile is [os.ReadFile], but refuses a file that belongs to another user.
func ReadFile(path string) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	if err := checkOwner(windows.Handle(f.Fd())); err != nil {
		return nil, &fs.PathError{Op: "read", Path: path, Err: err}
	}
	return io.ReadAll(f)
}

// securityDescriptor returns a descriptor that grants access to the system, administrators and this user. If the
// process is elevated, this user gets access only as an administrator.
func securityDescriptor() (*windows.SECURITY_DESCRIPTOR, error) {
	const administrators = "D:P(A;OICI;FA;;;SY)(A;OICI;FA;;;BA)"
	token := windows.GetCurrentProcessToken()
	if token.IsElevated() {
		return windows.SecurityDescriptorFromString("O:BA" + administrators)
	}
	user, err := token.GetTokenUser()
	if err != nil {
		return nil, fmt.Errorf("find this user: %w", err)
	}
	return windows.SecurityDescriptorFromString(administrators + "(A;OICI;FA;;;" + user.User.Sid.String() + ")")
}

// checkOwner fails unless a file or pipe belongs to the system, the administrators or this user.
func checkOwner(h windows.Handle) error {
	descriptor, err := windows.GetSecurityInfo(h, windows.SE_FILE_OBJECT, windows.OWNER_SECURITY_INFORMATION)
	if err != nil {
		return fmt.Errorf("read its owner: %w", err)
	}
	owner, _, err := descriptor.Owner()
	if err != nil {
		return fmt.Errorf("read its owner: %w", err)
	}
	if !trusted(owner) {
		return errors.New("it belongs to another user")
	}
	return nil
}

// checkAccessList fails if a directory's access list grants any right to an account other than the system, the
// administrators and this user.
func checkAccessList(h windows.Handle) error {
	descriptor, err := windows.GetSecurityInfo(h, windows.SE_FILE_OBJECT, windows.DACL_SECURITY_INFORMATION)
	if err != nil {
		return fmt.Errorf("read its access list: %w", err)
	}
	list, _, err := descriptor.DACL()
	if err != nil || list == nil { // a missing list grants access to everybody
		return errors.New("everybody has access to it")
	}
	for i := range uint32(list.AceCount) {
		var entry *windows.ACCESS_ALLOWED_ACE
		if err := windows.GetAce(list, i, &entry); err != nil {
			return fmt.Errorf("read its access list: %w", err)
		}
		if entry.Header.AceType == windows.ACCESS_DENIED_ACE_TYPE {
			continue
		}
		sid := (*windows.SID)(unsafe.Pointer(&entry.SidStart))
		if entry.Header.AceType != windows.ACCESS_ALLOWED_ACE_TYPE {
			return errors.New("its access list has an entry of an unknown type")
		}
		if !trusted(sid) && !sid.IsWellKnown(windows.WinCreatorOwnerSid) {
			return fmt.Errorf("account %s has access to it (`icacls DIRECTORY /remove *%[1]s` removes that access)",
				sid)
		}
	}
	return nil
}

// trusted reports whether sid is the system, the administrators or this user.
func trusted(sid *windows.SID) bool {
	user, err := windows.GetCurrentProcessToken().GetTokenUser()
	return err == nil && sid != nil &&
		(sid.IsWellKnown(windows.WinLocalSystemSid) || sid.IsWellKnown(windows.WinBuiltinAdministratorsSid) ||
			sid.Equals(user.User.Sid))
}

// pipePrefix is in upper case because Wine finds the pipes only under that spelling. Windows ignores the case.
const pipePrefix = `\\.\PIPE\gatemesh-`

// pipeID matches the results of [rand.Text], and nothing that could lead out of the pipes' namespace.
var pipeID = regexp.MustCompile(`^[A-Z2-7]{26,64}$`)

// Listen opens a named pipe that only the system, administrators and this user may connect to, and writes its name to a
// new file at path. Closing the listener removes the file.
func Listen(path string) (net.Listener, error) {
	descriptor, err := securityDescriptor()
	if err != nil {
		return nil, err
	}
	id := rand.Text()
	const bufferSize = 64 << 10
	config := namedpipe.ListenConfig{
		SecurityDescriptor: descriptor, InputBufferSize: bufferSize, OutputBufferSize: bufferSize,
	}
	l, err := config.Listen(pipePrefix + id)
	if err != nil {
		return nil, fmt.Errorf("open a named pipe: %w", err)
	}
	if err := os.WriteFile(path, []byte(id), 0o600); err != nil {
		return nil, errors.Join(err, l.Close())
	}
	return newListener(l, path), nil
}

// Dial connects to the pipe that the file at path names. It refuses a pipe of another user, who may have taken the name
// after a crash. The error is a *net.OpError.
func Dial(ctx context.Context, path string) (net.Conn, error) {
	c, err := dialPipe(ctx, path)
	if err != nil {
		return nil, &net.OpError{Op: "dial", Net: "pipe", Err: err}
	}
	return c, nil
}

func dialPipe(ctx context.Context, path string) (net.Conn, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	id, err := io.ReadAll(io.LimitReader(f, 128))
	if err = errors.Join(err, f.Close()); err != nil {
		return nil, err
	}
	if !pipeID.Match(id) {
		return nil, fmt.Errorf("%s does not name a pipe", path)
	}
	c, err := namedpipe.DialContext(ctx, pipePrefix+string(id))
	if err != nil {
		return nil, err
	}
	if err := checkOwner(c.(interface{ Handle() windows.Handle }).Handle()); err != nil {
		_ = c.Close()
		return nil, fmt.Errorf("the pipe of %s: %w", path, err)
	}
	return c, nil
}

// publicPrefix is the part of the pipes' namespace in which only administrators can create pipes.
const publicPrefix = `\\.\PIPE\ProtectedPrefix\Administrators\`

// ListenPublic opens a named pipe that every interactive user may read. It needs an elevated process. Users get no
// right to write, because that includes the right to create instances of the pipe.
func ListenPublic(name string) (net.Listener, error) {
	descriptor, err := windows.SecurityDescriptorFromString("O:BAD:P(A;;FA;;;SY)(A;;FA;;;BA)(A;;FR;;;IU)")
	if err != nil {
		return nil, err
	}
	config := namedpipe.ListenConfig{SecurityDescriptor: descriptor, OutputBufferSize: 64 << 10}
	return config.Listen(publicPrefix + name)
}

// OpenPublic connects to a pipe of ListenPublic.
func OpenPublic(_ context.Context, name string) (io.ReadCloser, error) {
	return os.Open(publicPrefix + name)
}
