// Package follow is the gateway's end of the protocol with which clients follow the cluster (vpn/agent/control,
// docs/client-protocol.md). It keeps the configuration of each client that this gateway serves in memory, answers from
// there, pushes changes, and records what clients report.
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

// Configs builds the configurations of clients. One goroutine calls it.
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

// Server answers clients. Only Run waits for anything but a read of the store.
type Server struct {
	cfg     Config
	arrived chan struct{} // capacity 1: unread or pushing has a new entry
	changed chan struct{} // capacity 1: the store or the running gateways have changed
	unsaved chan struct{} // capacity 1: saving has a new entry

	mu      sync.Mutex // guards the fields below, and the clients
	name    string
	pool    []netip.Prefix // with the earlier prefixes
	stale   bool           // Configs needs a Refresh
	clients map[cluster.Key]*client
	unread  map[cluster.Key]*client // to be read from the store
	pushing map[cluster.Key]*client
	saving  map[cluster.Key]*client
}

// New returns a Server. Subscribe OnChange to the store, and give Answer and OnEvent to the engine.
func New(cfg Config) *Server {
	return &Server{
		cfg: cfg, arrived: make(chan struct{}, 1), changed: make(chan struct{}, 1), unsaved: make(chan struct{}, 1), stale: true,
		clients: map[cluster.Key]*client{}, unread: map[cluster.Key]*client{},
		pushing: map[cluster.Key]*client{}, saving: map[cluster.Key]*client{},
	}
}

// Answer is the engine's [vpn.ControlFunc]. It reads nothing from the store: a device's first requests wait for Run.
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

// answer appends the answer to a request, if there is one. s.mu is held, and the device has been read.
func (s *Server) answer(c *client, r control.Request, b []byte) []byte {
	now := time.Now()
	switch from := c.senderOf(r.Source, s.pool); {
	case from == fromUnknown && c.fetches.AllowN(now, 1): // also a ping: a client fetches only after a pong
		return r.AppendAnswer(b, s.name, c.config)
	case from != fromDevice || !c.allows(r, now):
		return b
	}
	c.silent = 0
	if !c.heard || r.Ping && r.Has != c.has { // it has started, or fetched
		c.heard, c.pushesLeft = true, maxPushes
		c.nextPush = now.Add(pushInterval) // the answer tells it the version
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

// Serving tells the Server of a handshake or a takeover of devices. It pushes to those that have a client on record.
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

// OnEvent takes an event of the engine.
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
	s.markStale() // even a device can change all routes, by its networks
	idle := len(s.clients) == 0
	s.mu.Unlock()
	if idle {
		return
	}
	for _, k := range cluster.DeviceKeys(refs) {
		s.markUnread(k)
	}
}

// markUnread has a device read again, if it has a client.
func (s *Server) markUnread(k cluster.Key) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if c := s.clients[k]; c != nil {
		s.unread[k] = c
		loop.Wake(s.changed)
	}
}

// GatewaysChanged tells the Server that a gateway may have started or stopped.
func (s *Server) GatewaysChanged() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.markStale()
}

// markStale wakes Run only if there are clients. s.mu is held.
func (s *Server) markStale() {
	if s.stale = true; len(s.clients) > 0 {
		loop.Wake(s.changed)
	}
}
