package private

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"unsafe"

	"golang.org/x/sys/windows"
)

// MakeDir creates a directory and its parents. The directory inherits no access rights: only the system, administrators
// and this user can enter it. A directory that exists gets these rights if it is empty. It is refused if it belongs to another
// user or admits one, since every user may create directories and files in %ProgramData%.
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

// adoptDir checks the owner of an existing directory, and gives it the descriptor's access list if it is empty.
func adoptDir(dir string, descriptor *windows.SECURITY_DESCRIPTOR) error {
	path, err := windows.UTF16PtrFromString(dir)
	if err != nil {
		return err
	}
	const share = windows.FILE_SHARE_READ | windows.FILE_SHARE_WRITE
	const flags = windows.FILE_FLAG_BACKUP_SEMANTICS | windows.FILE_FLAG_OPEN_REPARSE_POINT // a junction itself, not its target
	h, err := windows.CreateFile(path, windows.READ_CONTROL, share, nil, windows.OPEN_EXISTING, flags, 0)
	if err != nil {
		return err
	}
	defer windows.CloseHandle(h)
	if err := checkOwner(h); err != nil {
		return err
	}
	if !isEmpty(dir) {
		return checkAccessList(h)
	}
	list, _, err := descriptor.DACL()
	if err != nil {
		return err
	}
	const protectedList = windows.DACL_SECURITY_INFORMATION | windows.PROTECTED_DACL_SECURITY_INFORMATION
	if err := windows.SetNamedSecurityInfo(dir, windows.SE_FILE_OBJECT, protectedList, nil, nil, list, nil); err != nil {
		return err
	}
	if !isEmpty(dir) {
		return errors.New("another program has just written to it")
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

// securityDescriptor admits the system, administrators and this user. An elevated user is admitted only as an administrator.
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

// checkAccessList fails if a directory's access list allows anything to others than the system, the administrators and this user.
func checkAccessList(h windows.Handle) error {
	descriptor, err := windows.GetSecurityInfo(h, windows.SE_FILE_OBJECT, windows.DACL_SECURITY_INFORMATION)
	if err != nil {
		return fmt.Errorf("read its access list: %w", err)
	}
	errOpen := errors.New("other users have access to it, and it is not empty")
	list, _, err := descriptor.DACL()
	if err != nil || list == nil { // no list admits everybody
		return errOpen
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
		if entry.Header.AceType != windows.ACCESS_ALLOWED_ACE_TYPE || !trusted(sid) && !sid.IsWellKnown(windows.WinCreatorOwnerSid) {
			return errOpen
		}
	}
	return nil
}

// trusted reports whether sid is the system, the administrators or this user.
func trusted(sid *windows.SID) bool {
	user, err := windows.GetCurrentProcessToken().GetTokenUser()
	return err == nil && sid != nil &&
		(sid.IsWellKnown(windows.WinLocalSystemSid) || sid.IsWellKnown(windows.WinBuiltinAdministratorsSid) || sid.Equals(user.User.Sid))
}
