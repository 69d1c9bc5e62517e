package command

import (
	"context"
	"log/slog"
	"os"
	"time"

	"github.com/coreos/go-systemd/v22/daemon"

	"gatemesh/internal/loop"
	"gatemesh/vpn/client"
)

const (
	// readyLimit is how long the units that are ordered after the client wait for the tunnel. A device without a
	// network must still boot. The limit is below TimeoutStartSec of gatemesh-connect.service, at which systemd would
	// kill the client.
	readyLimit = 30 * time.Second
	readyPoll  = 200 * time.Millisecond
)

// reportReadiness tells systemd when the client has started (sd_notify(3)). It does nothing unless systemd waits for
// that.
func reportReadiness(ctx context.Context, status func(context.Context) client.Status, log *slog.Logger) {
	if os.Getenv("NOTIFY_SOCKET") == "" {
		return
	}
	notify := func(message string) {
		if _, err := daemon.SdNotify(false, message); err != nil {
			log.Warn("cannot notify systemd", "error", err)
		}
	}
	works := awaitTunnel(ctx, status, func(reason string) { notify("STATUS=" + escape(reason)) })
	if ctx.Err() != nil {
		return
	}
	if !works {
		log.Warn("the tunnel does not work yet; letting the units that are ordered after the client start")
	}
	notify(daemon.SdNotifyReady + "\nSTATUS=") // no status, because nothing would keep it true
}

// awaitTunnel reports whether the tunnel works within readyLimit. It calls the function waiting with each new reason
// why it does not. It does not wait for a login, which may need the desktop that is ordered after the client.
func awaitTunnel(ctx context.Context, status func(context.Context) client.Status, waiting func(reason string)) bool {
	ctx, cancel := context.WithTimeout(ctx, readyLimit)
	defer cancel()
	for reason := ""; ; {
		s := status(ctx)
		if s.State == client.Connected || s.State == client.LoginRequired {
			return s.State == client.Connected
		}
		if s.Reason != reason {
			reason = s.Reason
			waiting(reason)
		}
		if loop.Sleep(ctx, readyPoll) != nil {
			return false
		}
	}
}
