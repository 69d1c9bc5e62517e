package private

import (
	"errors"
	"net"
	"os"
	"sync"
)

// listener removes its socket file when it is closed. Close may be called more than once.
type listener struct {
	net.Listener
	close func() error
}

func newListener(l net.Listener, path string) *listener {
	return &listener{l, sync.OnceValue(func() error { return errors.Join(l.Close(), os.Remove(path)) })}
}

func (l *listener) Close() error { return l.close() }
