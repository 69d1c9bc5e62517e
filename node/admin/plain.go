package admin

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"time"
)

// plainTimeout is the write and idle timeout of a plain HTTP port.
const plainTimeout = time.Minute

// ServePlain serves routes on l without TLS or authentication until ctx ends, and closes l. routes maps [http.ServeMux] patterns
// to handlers.
func ServePlain(ctx context.Context, l net.Listener, routes map[string]http.Handler, log *slog.Logger) error {
	srv := &http.Server{
		Handler: newMux(routes), ReadTimeout: headerTimeout, WriteTimeout: plainTimeout, IdleTimeout: plainTimeout, MaxHeaderBytes: maxHeader,
		ErrorLog: slog.NewLogLogger(log.Handler(), slog.LevelDebug),
	}
	defer srv.Close()
	defer context.AfterFunc(ctx, func() { srv.Close() })()
	if err := srv.Serve(limitConnections(l)); ctx.Err() == nil {
		return fmt.Errorf("plain port: %w", err)
	}
	return nil
}

func newMux(routes map[string]http.Handler) *http.ServeMux {
	mux := http.NewServeMux()
	for pattern, h := range routes {
		mux.Handle(pattern, h)
	}
	return mux
}
