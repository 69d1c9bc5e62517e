package health

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"sync/atomic"
	"time"

	"github.com/coreos/go-systemd/v22/daemon"

	"gatemesh/node/loop"
)

const (
	// readyAnyway ends the start of a gateway that still waits for its cluster or its network. Otherwise it would hold up the
	// boot, and systemd would kill it after 90 s.
	readyAnyway    = 30 * time.Second
	statusInterval = 10 * time.Second // at most, between two looks at the gateway
	stopTime       = 60 * time.Second // for the drain, which may wait 30 s for a load balancer, and for closing the store
)

// Systemd speaks sd_notify(3) for a process, in which one gateway may follow another. Create it with NewSystemd.
type Systemd struct {
	log     *slog.Logger
	gateway atomic.Pointer[Gateway] // nil: the first is being opened
	changed chan struct{}           // capacity 1
	warned  bool
}

// NewSystemd returns a Systemd that follows no gateway yet.
func NewSystemd(log *slog.Logger) *Systemd {
	return &Systemd{log: log, changed: make(chan struct{}, 1)}
}

// Follow makes g the gateway of the process.
func (s *Systemd) Follow(g Gateway) {
	s.gateway.Store(&g)
	s.Changed()
}

// Changed has the gateway's state told now. It does not block.
func (s *Systemd) Changed() {
	loop.Wake(s.changed)
}

// Run notifies until ctx ends, which is to mean that the process ends: after STOPPING=1 systemd takes no READY=1, so a restart
// within the process is only a status. Without NOTIFY_SOCKET it returns at once.
func (s *Systemd) Run(ctx context.Context) {
	if os.Getenv("NOTIFY_SOCKET") == "" {
		return
	}
	watchdog, err := daemon.SdWatchdogEnabled(false)
	if err != nil {
		s.log.Warn("cannot feed systemd's watchdog", "err", err)
	}
	interval := statusInterval
	if watchdog > 0 {
		interval = min(interval, max(watchdog/3, time.Millisecond))
	}
	tick, overdue := time.NewTicker(interval), time.Now().Add(readyAnyway)
	defer tick.Stop()
	for told, ready := "", false; ; {
		live, started, status := s.look(ctx)
		if ctx.Err() != nil {
			s.notify(fmt.Sprintf("%s\nSTATUS=stopping: its devices move to other gateways\nEXTEND_TIMEOUT_USEC=%d",
				daemon.SdNotifyStopping, stopTime.Microseconds()))
			return
		}
		if status != told && s.notify("STATUS="+status) {
			told = status
		}
		if !ready && (started || !time.Now().Before(overdue)) {
			ready = s.notify(daemon.SdNotifyReady)
		}
		if live && watchdog > 0 {
			s.notify(daemon.SdNotifyWatchdog)
		}
		loop.Wait(ctx, s.changed, tick.C)
	}
}

func (s *Systemd) look(ctx context.Context) (live, started bool, status string) {
	g := s.gateway.Load()
	if g == nil {
		return true, false, "starting: it opens its data directory"
	}
	if !(*g).Live(ctx) {
		return false, false, stuck
	}
	role, reason := (*g).State()
	if status = role; reason != "" {
		status += ": " + reason
	}
	return true, role != "starting" && role != "stopping", status
}

// notify reports whether the message was sent. Only the first failure is logged.
func (s *Systemd) notify(message string) bool {
	_, err := daemon.SdNotify(false, message)
	if err != nil && !s.warned {
		s.warned = true
		s.log.Warn("cannot notify systemd", "err", err)
	}
	return err == nil
}
