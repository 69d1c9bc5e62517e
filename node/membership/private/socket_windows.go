package private

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"regexp"

	"golang.org/x/sys/windows"
	"golang.zx2c4.com/wireguard/ipc/namedpipe"
)

// pipePrefix is in upper case because Wine finds the pipes only under that spelling. Windows ignores the case.
const pipePrefix = `\\.\PIPE\gatemesh-`

// pipeID matches the results of [rand.Text], and nothing that could lead out of the pipes' namespace.
var pipeID = regexp.MustCompile(`^[A-Z2-7]{26,64}$`)

// Listen opens a named pipe that only the system, administrators and this user may connect to, and writes its name to a new
// file at path. Closing the listener removes the file.
func Listen(path string) (net.Listener, error) {
	descriptor, err := securityDescriptor()
	if err != nil {
		return nil, err
	}
	id := rand.Text()
	const bufferSize = 64 << 10
	config := namedpipe.ListenConfig{SecurityDescriptor: descriptor, InputBufferSize: bufferSize, OutputBufferSize: bufferSize}
	l, err := config.Listen(pipePrefix + id)
	if err != nil {
		return nil, fmt.Errorf("open a named pipe: %w", err)
	}
	if err := os.WriteFile(path, []byte(id), 0o600); err != nil {
		return nil, errors.Join(err, l.Close())
	}
	return newListener(l, path), nil
}

// Dial connects to the pipe that the file at path names. It refuses a pipe of another user, who may have taken the name after
// a crash. The error is a *net.OpError.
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
