package private

import (
	"errors"
	"net"
	"os"
	"sync"
)

// listener removes the file of its socket when it is closed, which may be twice.
type listener struct {
	net.Listener
	close func() error
}

func newListener(l net.Listener, path string) *listener {
	return &listener{l, sync.OnceValue(func() error { return errors.Join(l.Close(), os.Remove(path)) })}
}

func (l *listener) Close() error { return l.close() }
