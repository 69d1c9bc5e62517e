// Package health reports a gateway's health to load balancers, orchestrators and systemd. The endpoints are
// unauthenticated, so responses are cheap and contain no names, addresses or paths.
//
//	/livez     whether its loops run; if not, only a restart helps
//	/readyz    whether new devices may be sent to it
//	/healthz   whether each of its components works
//	/role      whether it is active, or what ?is= names
package health

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coreos/go-systemd/v22/daemon"

	"gatemesh/internal/loop"
)

// Gateway is the source of the health state. State does not block.
type Gateway interface {
	// Live is [Liveness.Live].
	Live(context.Context) bool
	// State returns the gateway's role, which is one of Roles. The reason says why the gateway accepts no devices; it
	// is "" if the gateway accepts devices.
	State() (role, reason string)
	// Components returns a slice that belongs to the caller.
	Components(context.Context) []Component
}

// Roles are the states of a gateway.
var Roles = []string{"active", "standby", "draining", "starting", "stopping", "silenced", "unavailable"}

// Component is a part of a gateway that can fail.
type Component struct {
	Name    string `json:"name"`
	OK      bool   `json:"ok"`
	Problem string `json:"problem,omitempty"`
}

// Check returns a Component, with Problem set only if it fails.
func Check(name string, fails bool, problem string) Component {
	if !fails {
		problem = ""
	}
	return Component{name, !fails, problem}
}

const stuck = "its internal loops are stuck"

// answer is the JSON response of all routes.
type answer struct {
	OK         bool        `json:"ok"`
	Role       string      `json:"role,omitempty"`
	Reason     string      `json:"reason,omitempty"`
	Components []Component `json:"components,omitempty"`
}

// Routes returns handlers by their patterns for [http.ServeMux]. They answer GET and HEAD with 200 or 503.
func Routes(g Gateway) map[string]http.Handler {
	h := handlers{g}
	return map[string]http.Handler{
		"GET /livez": http.HandlerFunc(h.livez), "GET /readyz": http.HandlerFunc(h.readyz),
		"GET /healthz": http.HandlerFunc(h.healthz), "GET /role": http.HandlerFunc(h.role),
	}
}

type handlers struct{ Gateway }

// state returns the result of Gateway.State. If the gateway is stuck, that result may be stale, so state returns the
// role "unavailable" instead.
func (h handlers) state(ctx context.Context) (role, reason string) {
	if !h.Live(ctx) {
		return "unavailable", stuck
	}
	return h.State()
}

func (h handlers) livez(w http.ResponseWriter, r *http.Request) {
	if h.Live(r.Context()) {
		reply(w, r, answer{OK: true}, "ok")
	} else {
		reply(w, r, answer{Reason: stuck}, stuck)
	}
}

func (h handlers) readyz(w http.ResponseWriter, r *http.Request) {
	role, reason := h.state(r.Context())
	text := "ok"
	if reason != "" {
		text = role + ": " + reason
	}
	reply(w, r, answer{OK: reason == "", Role: role, Reason: reason}, text)
}

func (h handlers) role(w http.ResponseWriter, r *http.Request) {
	wanted := strings.Split(cmp.Or(strings.Join(r.URL.Query()["is"], ","), "active"), ",")
	if slices.ContainsFunc(wanted, func(role string) bool { return !slices.Contains(Roles, role) }) {
		http.Error(w, "there is no such role; use "+strings.Join(Roles, ", "), http.StatusBadRequest)
		return
	}
	role, reason := h.state(r.Context())
	reply(w, r, answer{OK: slices.Contains(wanted, role), Role: role, Reason: reason}, role)
}

// healthz uses the output format and parameters of the Kubernetes API server.
func (h handlers) healthz(w http.ResponseWriter, r *http.Request) {
	query := r.URL.Query()
	excluded := strings.Split(strings.Join(query["exclude"], ","), ",")
	loops := Check("loops", !h.Live(r.Context()), stuck)
	a := answer{OK: true}
	lines := ""
	for _, c := range append([]Component{loops}, h.Components(r.Context())...) {
		switch {
		case slices.Contains(excluded, c.Name):
			lines += fmt.Sprintf("[+]%s excluded: ok\n", c.Name)
			continue
		case c.OK:
			lines += fmt.Sprintf("[+]%s ok\n", c.Name)
		default:
			lines += fmt.Sprintf("[-]%s failed: %s\n", c.Name, c.Problem)
		}
		a.OK = a.OK && c.OK
		a.Components = append(a.Components, c)
	}
	switch {
	case !a.OK:
		reply(w, r, a, lines+"healthz check failed")
	case query.Has("verbose"):
		reply(w, r, a, lines+"healthz check passed")
	default:
		reply(w, r, a, "ok")
	}
}

// reply writes the answer as JSON if the client requests JSON, and as plain text otherwise.
func reply(w http.ResponseWriter, r *http.Request, a answer, text string) {
	contentType := "text/plain; charset=utf-8"
	if r.URL.Query().Has("json") || strings.Contains(r.Header.Get("Accept"), "application/json") {
		b, _ := json.Marshal(a) // texts and booleans always encode
		contentType, text = "application/json", string(b)
	}
	w.Header().Set("Content-Type", contentType)
	w.Header().Set("Cache-Control", "no-store")
	if !a.OK {
		w.WriteHeader(http.StatusServiceUnavailable)
	}
	fmt.Fprintln(w, text)
}

const (
	// stuckAfter is how long a ping may take before the loops count as stuck. The wait is divided into steps of
	// stuckStep, each with its own timer. If the process is suspended, the suspension therefore uses up only one step,
	// however long it lasts.
	stuckAfter = 10 * time.Second
	stuckStep  = time.Second
	liveFor    = time.Second // how long a successful ping is cached
)

// Liveness checks on demand whether a gateway's event loops are running. Create it with NewLiveness.
type Liveness struct {
	log *slog.Logger

	mu    sync.Mutex // guards the fields below
	ping  func()     // nil: the loops have not been started
	round *round     // the latest round; nil if there has been none
}

// round is one call of ping. Rounds never overlap.
type round struct {
	decided chan struct{} // closed when ping has returned, or is overdue
	ended   time.Time     // zero: ping has not returned; guarded by Liveness.mu
}

// NewLiveness returns a Liveness that reports live until Watch is called.
func NewLiveness(log *slog.Logger) *Liveness { return &Liveness{log: log} }

// Watch sets the ping function, which must return once every loop has made progress or the gateway has stopped.
func (l *Liveness) Watch(ping func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.ping = ping
}

// Live reports whether the loops are running. The first call after they get stuck blocks for stuckAfter; later calls
// return false at once. It also returns false if ctx ends first.
func (l *Liveness) Live(ctx context.Context) bool {
	r := l.currentRound()
	if r == nil {
		return true
	}
	loop.Wait(ctx, r.decided, nil)
	l.mu.Lock()
	defer l.mu.Unlock()
	return !r.ended.IsZero()
}

func (l *Liveness) currentRound() *round {
	l.mu.Lock()
	defer l.mu.Unlock()
	if r := l.round; l.ping == nil || (r != nil && (r.ended.IsZero() || time.Since(r.ended) < liveFor)) {
		return r
	}
	r := &round{decided: make(chan struct{})}
	ping := l.ping
	returned := make(chan struct{})
	go func() {
		defer close(returned)
		ping()
		l.mu.Lock()
		defer l.mu.Unlock()
		r.ended = time.Now()
	}()
	go func() {
		defer close(r.decided)
		for range stuckAfter / stuckStep {
			select {
			case <-returned:
				return
			case <-time.After(stuckStep):
			}
		}
		l.log.Error("gateway is stuck", "for", stuckAfter,
			"hint", "SIGQUIT stops it and prints a stack dump; please report that")
	}()
	l.round = r
	return r
}

const (
	// readyAnyway is the time after which READY=1 is sent even if the gateway is still waiting for its cluster or
	// network. Otherwise the gateway would delay the boot, and systemd would kill it after 90 s.
	readyAnyway    = 30 * time.Second
	statusInterval = 10 * time.Second // maximum time between status checks
	// for the drain, which may wait 30 s for a load balancer, and for closing the store
	stopTime = 60 * time.Second
)

// Systemd implements sd_notify(3) for the process, across in-process restarts of the gateway. Create it with
// NewSystemd.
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

// Run sends notifications to systemd until ctx ends. The caller must end ctx only when the process is exiting, because
// systemd ignores READY=1 after STOPPING=1. An in-process restart is therefore reported only as a status. Without
// NOTIFY_SOCKET, Run returns at once.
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
	overdue := time.Now().Add(readyAnyway)
	tick := time.NewTicker(interval)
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
		return true, false, "starting: opening the data directory"
	}
	if !(*g).Live(ctx) {
		return false, false, stuck
	}
	role, reason := (*g).State()
	status = role
	if reason != "" {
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
