package node

import (
	"net"

	"golang.org/x/sys/windows"
)

// peerOf returns the user and the process at the other end of a named pipe.
func peerOf(c net.Conn) (name string, pid int, ok bool) {
	pipe, ok := c.(interface{ Handle() windows.Handle })
	var id uint32
	if !ok || windows.GetNamedPipeClientProcessId(pipe.Handle(), &id) != nil {
		return "", 0, false
	}
	process, err := windows.OpenProcess(windows.PROCESS_QUERY_LIMITED_INFORMATION, false, id)
	if err != nil {
		return "", 0, false
	}
	defer windows.CloseHandle(process)
	var token windows.Token
	if windows.OpenProcessToken(process, windows.TOKEN_QUERY, &token) != nil {
		return "", 0, false
	}
	defer token.Close()
	user, err := token.GetTokenUser()
	if err != nil {
		return "", 0, false
	}
	if account, domain, _, err := user.User.Sid.LookupAccount(""); err == nil {
		return "user " + domain + `\` + account, int(id), true
	}
	return "user " + user.User.Sid.String(), int(id), true
}
