//go:build !windows

package private

import (
	"context"
	"io"
	"net"
	"os"
)

// MakeDir creates a directory that only this user can enter, along with any missing parents. It does nothing if the
// directory exists.
func MakeDir(dir string) error { return os.MkdirAll(dir, 0o700) }

// ReadFile calls [os.ReadFile]. No owner check is needed on Unix, because other users cannot create files in the
// default directories.
func ReadFile(path string) ([]byte, error) { return os.ReadFile(path) }

// Dial connects to the socket at path. The error is a *net.OpError.
func Dial(ctx context.Context, path string) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, "unix", path)
}

// Listen opens a unix socket that only its owner may connect to. It is
// made under another name and renamed, so there is no moment at which others
// may connect. Closing the listener removes the socket.
func Listen(path string) (net.Listener, error) { return listen(path, 0o600) }

// publicPath returns the path of a public socket. Ordinary users cannot write its directory.
func publicPath(name string) string { return "/var/run/" + name + ".sock" }

// ListenPublic opens a socket to which every user may connect. It needs root, and replaces an existing socket.
func ListenPublic(name string) (net.Listener, error) { return listen(publicPath(name), 0o666) }

// OpenPublic connects to a socket of ListenPublic.
func OpenPublic(ctx context.Context, name string) (io.ReadCloser, error) {
	return Dial(ctx, publicPath(name))
}

func listen(path string, mode os.FileMode) (net.Listener, error) {
	tmp := path + "~"
	if err := os.Remove(tmp); err != nil && !os.IsNotExist(err) {
		return nil, err
	}
	l, err := net.Listen("unix", tmp)
	if err != nil {
		return nil, err
	}
	l.(*net.UnixListener).SetUnlinkOnClose(false)
	if err = os.Chmod(tmp, mode); err == nil {
		err = os.Rename(tmp, path)
	}
	if err != nil {
		_ = l.Close()
		return nil, err
	}
	return newListener(l, path), nil
}
