package private_test

import (
	"errors"
	"io"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"testing"

	"golang.org/x/sync/errgroup"

	"gatemesh/internal/private"
)

func TestSocket(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "a", "b")
	for range 2 { // the second time it exists
		if err := private.MakeDir(dir); err != nil {
			t.Fatal(err)
		}
	}
	path := filepath.Join(dir, "s")
	l, err := private.Listen(path)
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	for _, name := range []string{dir, path} {
		info, err := os.Stat(name)
		if err != nil {
			t.Fatal(err)
		}
		if runtime.GOOS != "windows" && info.Mode().Perm()&0o077 != 0 {
			t.Errorf("%s has the mode %v, want no access for others", name, info.Mode())
		}
	}

	// A client reads what the server writes.
	var server errgroup.Group
	server.Go(func() error {
		c, err := l.Accept()
		if err != nil {
			return err
		}
		_, err = io.WriteString(c, "hello")
		return errors.Join(err, c.Close())
	})
	c, err := private.Dial(t.Context(), path)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if got, err := io.ReadAll(c); string(got) != "hello" || err != nil {
		t.Errorf("the client reads %q, %v, want hello", got, err)
	}

	// Close may be repeated, and removes the socket.
	if err := errors.Join(server.Wait(), l.Close(), l.Close()); err != nil {
		t.Error(err)
	}
	_, err = private.Dial(t.Context(), path)
	if op, ok := errors.AsType[*net.OpError](err); !ok || op.Op != "dial" {
		t.Errorf("Dial after Close = %v, want a *net.OpError of dial", err)
	}
	if !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("Dial after Close = %v, want fs.ErrNotExist", err)
	}
}
