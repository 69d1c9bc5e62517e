// Package follow implements the gateway side of the protocol that keeps clients' configurations up to date (vpn/agent/control,
// docs/client-protocol.md). It caches the configuration of each client that this gateway serves, answers requests from the
// cache, pushes changes, and stores what clients report.
package follow

import (
	"log/slog"
	"net/netip"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/loop"
	"gatemesh/vpn"
	"gatemesh/vpn/agent/control"
)

// Configs builds the configurations of clients. It is called from one goroutine only.
type Configs interface {
	// Refresh reads what all configurations have in common, and reports whether that has changed.
	Refresh() (changed bool, err error)
	// For returns the configuration of a device, and the backup gateways in it.
	For(cluster.Device, cluster.DeviceFile) (control.Config, []cluster.BackupGateway)
}

// Engine sends a packet to a device, if this gateway serves it.
type Engine interface {
	Deliver(k vpn.Key, packet []byte) bool
}

// Config is what a Server needs. All fields are required.
type Config struct {
	Store   *cluster.Store
	Configs Configs
	Name    func() string // of this gateway
	Log     *slog.Logger
}

// Server answers clients' requests. Its methods other than Run block on nothing but a read of the store.
type Server struct {
	cfg     Config
	arrived chan struct{} // capacity 1: unread or pushing has a new entry
	changed chan struct{} // capacity 1: the store or the running gateways have changed
	unsaved chan struct{} // capacity 1: saving has a new entry

	mu      sync.Mutex // guards the fields below, and the clients
	name    string
	pool    []netip.Prefix // including the earlier prefixes
	stale   bool           // Configs needs a Refresh
	clients map[cluster.Key]*client
	unread  map[cluster.Key]*client // to be read from the store
	pushing map[cluster.Key]*client
	saving  map[cluster.Key]*client
}

// New returns a Server. Subscribe OnChange to the store, and register Answer and OnEvent with the engine.
func New(cfg Config) *Server {
	return &Server{
		cfg: cfg, arrived: make(chan struct{}, 1), changed: make(chan struct{}, 1), unsaved: make(chan struct{}, 1), stale: true,
		clients: map[cluster.Key]*client{}, unread: map[cluster.Key]*client{},
		pushing: map[cluster.Key]*client{}, saving: map[cluster.Key]*client{},
	}
}

// Answer is the engine's [vpn.ControlFunc]. It never reads the store: a device's first requests are queued until Run has read
// its record.
func (s *Server) Answer(k vpn.Key, answer, packet []byte) []byte {
	r, ok := control.ParseRequest(packet)
	if !ok {
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	c := s.clientOf(k)
	if c.device == nil {
		if len(c.waiting) < maxWaiting {
			c.waiting = append(c.waiting, r)
		}
		return nil
	}
	return s.answer(c, r, answer)
}

// clientOf returns the client of a device, and adds it if it is new. s.mu is held.
func (s *Server) clientOf(k cluster.Key) *client {
	c := s.clients[k]
	if c == nil {
		c = newClient(k)
		s.clients[k], s.unread[k] = c, c
		loop.Wake(s.arrived)
	}
	return c
}

// answer appends the response to r, if any, to b. s.mu is held, and c.device is set.
func (s *Server) answer(c *client, r control.Request, b []byte) []byte {
	now := time.Now()
	switch from := c.senderOf(r.Source, s.pool); {
	case from == fromUnknown && c.fetches.AllowN(now, 1): // includes pings, because a client fetches only after a pong
		return r.AppendAnswer(b, s.name, c.config)
	case from != fromDevice || !c.allows(r, now):
		return b
	}
	c.silent = 0
	if !c.heard || r.Ping && r.Has != c.has { // the client has started, or fetched a configuration
		c.heard, c.pushesLeft = true, maxPushes
		c.nextPush = now.Add(pushInterval) // the response already carries the version
	}
	if r.Ping {
		c.has = r.Has
	} else {
		c.nextPush = now.Add(pushInterval)
	}
	if r.Report != nil {
		c.setReport(r.Report)
	}
	s.schedule(c)
	return r.AppendAnswer(b, s.name, c.config)
}

// schedule queues a client for the pushes and the write that it needs. s.mu is held.
func (s *Server) schedule(c *client) {
	if c.needsPush() && (s.pushing[c.key] == nil || c.nextPush.IsZero()) { // new, or due at once
		s.pushing[c.key] = c
		loop.Wake(s.arrived)
	}
	if _, unsaved := c.record(); unsaved && s.saving[c.key] == nil {
		s.saving[c.key] = c
		loop.Wake(s.unsaved)
	}
}

// Serving notifies the Server of a handshake with, or a takeover of, devices. It schedules pushes to those that are recorded as
// running our client.
func (s *Server) Serving(devices ...cluster.Key) {
	for _, k := range devices {
		if a, err := s.cfg.Store.Access(k); err != nil || !a.HasClient {
			continue
		}
		s.mu.Lock()
		c := s.clientOf(k)
		c.onServing()
		s.schedule(c)
		s.mu.Unlock()
	}
}

// OnEvent handles an engine event.
func (s *Server) OnEvent(e vpn.Event) {
	switch e.Kind {
	case vpn.Confirmed:
		s.Serving(e.Device)
	case vpn.Ended:
		s.mu.Lock()
		defer s.mu.Unlock()
		s.forget(e.Device)
	default:
	}
}

// forget removes a device's client. s.mu is held.
func (s *Server) forget(k cluster.Key) {
	delete(s.clients, k)
	delete(s.unread, k)
	delete(s.pushing, k)
	delete(s.saving, k)
}

// OnChange is called by the store after each commit.
func (s *Server) OnChange(refs []cluster.Ref) {
	s.mu.Lock()
	s.markStale() // even a device's networks can change all clients' routes
	idle := len(s.clients) == 0
	s.mu.Unlock()
	if idle {
		return
	}
	for _, k := range cluster.DeviceKeys(refs) {
		s.markUnread(k)
	}
}

// markUnread schedules a reload of a device from the store, if it has a client.
func (s *Server) markUnread(k cluster.Key) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if c := s.clients[k]; c != nil {
		s.unread[k] = c
		loop.Wake(s.changed)
	}
}

// GatewaysChanged notifies the Server that a gateway may have started or stopped.
func (s *Server) GatewaysChanged() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.markStale()
}

// markStale schedules a Refresh. It wakes Run only if there are clients. s.mu is held.
func (s *Server) markStale() {
	if s.stale = true; len(s.clients) > 0 {
		loop.Wake(s.changed)
	}
}
