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
	// readyAnyway is when READY=1 is sent even if the gateway still waits for its cluster or network. Otherwise it would delay
	// the boot, and systemd would kill it after 90 s.
	readyAnyway    = 30 * time.Second
	statusInterval = 10 * time.Second // maximum time between status checks
	stopTime       = 60 * time.Second // for the drain, which may wait 30 s for a load balancer, and for closing the store
)

// Systemd implements sd_notify(3) for the process, across in-process restarts of the gateway. Create it with NewSystemd.
type Systemd struct {
	log     *slog.Logger
	gateway atomic.Pointer[Gateway] // nil: the first gateway is still being opened
	changed chan struct{}           // capacity 1
	warned  bool
}

// NewSystemd returns a Systemd without a gateway; see Follow.
func NewSystemd(log *slog.Logger) *Systemd {
	return &Systemd{log: log, changed: make(chan struct{}, 1)}
}

// Follow sets the gateway whose state is reported.
func (s *Systemd) Follow(g Gateway) {
	s.gateway.Store(&g)
	s.Changed()
}

// Changed triggers an immediate status report. It does not block.
func (s *Systemd) Changed() {
	loop.Wake(s.changed)
}

// Run sends notifications until ctx ends, which must mean that the process exits: systemd ignores READY=1 after STOPPING=1, so
// an in-process restart is reported only as a status. Without NOTIFY_SOCKET it returns at once.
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
	for reported, ready := "", false; ; {
		live, started, status := s.look(ctx)
		if ctx.Err() != nil {
			s.notify(fmt.Sprintf("%s\nSTATUS=stopping: its devices move to other gateways\nEXTEND_TIMEOUT_USEC=%d",
				daemon.SdNotifyStopping, stopTime.Microseconds()))
			return
		}
		if status != reported && s.notify("STATUS="+status) {
			reported = status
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
