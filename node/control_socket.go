package node

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/membership/private"
)

// SocketName is the control socket's name in the data directory.
const SocketName = "gatemesh.sock"

// maxSocketPath is the longest portable Unix socket path. macOS allows 104 bytes, including the trailing NUL.
const maxSocketPath = 103

// listenControl opens the control socket, accessible to this user only. It replaces a stale socket left by a crash.
func listenControl(cfg *Config) (net.Listener, error) {
	if cfg.Control != nil {
		return cfg.Control, nil
	}
	path := cfg.Socket
	if path == "" {
		path = filepath.Join(cfg.Data, SocketName)
	}
	if len(path) > maxSocketPath {
		return nil, api.Hintf("choose a shorter one with --socket",
			"the control socket's path %s is longer than %d bytes", path, maxSocketPath)
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return nil, unwritableSocket(err)
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	if c, err := private.Dial(ctx, path); err == nil {
		_ = c.Close()
		return nil, api.Hintf("choose another with --socket", "another gateway listens on the control socket %s", path)
	}
	if err := os.Remove(path); err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, unwritableSocket(err)
	}
	l, err := private.Listen(path)
	if err != nil {
		return nil, unwritableSocket(err)
	}
	return l, nil
}

func unwritableSocket(err error) error {
	return api.Hintf("choose another with --socket", "control socket: %w", err)
}

// serveAPI answers requests on the control socket until ctx ends.
func (n *Node) serveAPI(ctx context.Context, l net.Listener) error {
	srv := &http.Server{
		Handler:           api.Handler(n.service, n.log.With("component", "api")),
		ReadHeaderTimeout: 5 * time.Second,
		IdleTimeout:       time.Minute,
		ConnContext:       connContext,
	}
	stop := context.AfterFunc(ctx, func() {
		n.events.Close() // ends requests that wait for events
		grace, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Second)
		defer cancel()
		if srv.Shutdown(grace) != nil {
			_ = srv.Close()
		}
	})
	defer stop()
	if err := srv.Serve(l); !errors.Is(err, http.ErrServerClosed) {
		return fmt.Errorf("control socket: %w", err)
	}
	return nil
}

// connContext implements [http.Server.ConnContext]. It attaches the peer's user and process ID for the audit log.
func connContext(ctx context.Context, c net.Conn) context.Context {
	a := cluster.Actor{Name: "unknown", Source: "control socket"}
	if name, pid, ok := peerOf(c); ok {
		a = cluster.Actor{Name: name, Source: fmt.Sprintf("control socket, process %d", pid)}
	}
	return cluster.WithActor(api.WithConn(ctx, c), a)
}
