package agent

import (
	"cmp"
	"context"
	"log/slog"
	"net"
	"net/netip"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.zx2c4.com/wireguard/conn"
	"golang.zx2c4.com/wireguard/tun"

	"gatemesh/vpn/agent/control"
	"gatemesh/vpn/agent/host"
	"gatemesh/vpn/udp"
)

// Network is the device's end of the tunnel.
type Network interface {
	// Device carries the IP packets.
	Device() tun.Device
	// Apply sets addresses, routes and DNS. It is also called with unchanged settings.
	Apply(host.Settings) error
	// Close undoes the settings and closes the Device.
	Close() error
}

// Options are the surroundings of an Agent. Only Network and Log are required.
type Options struct {
	Network Network
	Log     *slog.Logger
	Report  control.Report
	// Interface or Proxy tells in the status how programs reach the tunnel.
	Interface, Proxy string

	Bind conn.Bind // nil: UDP sockets
	Mark uint32    // the sockets' fwmark; 0: none
	// Lookup resolves host names outside the tunnel, as [net.Resolver.LookupNetIP]. nil: the system's resolver.
	Lookup func(ctx context.Context, network, host string) ([]netip.Addr, error)
	Dialer Dialer           // for TCP, outside the tunnel
	Now    func() time.Time // the wall clock; nil: time.Now
}

// Agent keeps one device connected to its cluster.
type Agent struct {
	options Options
	log     *slog.Logger
	store   *Store
	tap     *tap
	tunnel  *tunnel
	tcp     *tcpBind
	client  atomic.Pointer[control.Client]

	answered atomic.Bool // a gateway has answered a ping since the start

	woke           signal // the device has slept
	networkChanged signal // the host's addresses or routes have changed
	doubt          signal // the tunnel is to be checked now
	outdated       signal // the gateway has another configuration
	pathChanged    signal // the path MTU is to be measured
	roundFailed    signal // a round of the search has ended without an answer

	transportChanged signal     // between UDP and TCP
	returns          udpReturns // only returnToUDP uses it

	applying sync.Mutex // held by apply; guards source
	source   netip.Addr // of client

	mu      sync.Mutex // guards current
	current connection
}

// connection is what the client has seen last.
type connection struct {
	reason   string // why it is not connected; "": it is
	verdict  string // why the cluster refuses the device, by its device port; takes the place of other reasons
	pong     control.Pong
	endpoint netip.AddrPort
	pathMTU  int   // 0: the configured MTU passes, or nothing is known
	applyErr error // of the last change of the network
	saveErr  error // of the last change of the state
}

// New opens the UDP socket and applies the saved addresses and MTU. After an error the caller closes the network;
// otherwise the caller must call Run, which does.
func New(store *Store, o Options) (*Agent, error) {
	if o.Bind == nil {
		o.Bind = udp.New(1)
	}
	if o.Lookup == nil {
		o.Lookup = net.DefaultResolver.LookupNetIP
	}
	if o.Now == nil {
		o.Now = time.Now
	}
	a := &Agent{
		options: o, log: o.Log, store: store, current: connection{reason: reasonStarting},
		woke: newSignal(), networkChanged: newSignal(), doubt: newSignal(), outdated: newSignal(), pathChanged: newSignal(),
		roundFailed: newSignal(), transportChanged: newSignal(),
	}
	a.tcp = newTCPBind(o.Bind, o.Dialer, a.doubt.raise)
	a.tap = newTap(o.Network.Device(), func(packet []byte) bool {
		client := a.client.Load()
		return client != nil && client.Receive(packet)
	})
	if store.damaged {
		a.log.Warn("the state is damaged; it is replaced, and a copy is kept", "copy", filepath.Join(store.dir, damagedFile))
	}
	state := store.State()
	var err error
	if a.tunnel, err = openTunnel(state, a.tap, a.tcp, o.Mark, a.log); err != nil {
		return nil, err
	}
	if err := a.tunnel.setClusterKey(state.WorkingKey); err != nil {
		a.tunnel.device.Close()
		return nil, err
	}
	if err := a.apply(); err != nil { // not fatal: only the tunnel can bring a configuration that works
		a.log.Warn("cannot apply the saved configuration", "error", err)
	}
	return a, nil
}

// Run enrols the device if that is due, and keeps it connected until ctx ends or the network's device fails. Then it closes
// the network. If the cluster refuses the enrol key, Run returns an [*Error].
func (a *Agent) Run(ctx context.Context) error {
	group, ctx := errgroup.WithContext(ctx)
	group.Go(a.tap.readDevice)
	group.Go(func() error { a.tap.discardEvents(ctx); return nil })
	group.Go(func() error { a.watchClock(ctx); return nil })
	group.Go(func() error {
		err := a.enrol(ctx)
		if err == nil && ctx.Err() == nil {
			a.connect(ctx)
		}
		a.tunnel.device.Close()
		a.tcp.wait()
		return cmp.Or(a.options.Network.Close(), err)
	})
	return group.Wait()
}

// connect keeps the enrolled device connected until ctx ends. When it returns, nothing changes the tunnel or the network any more.
func (a *Agent) connect(ctx context.Context) {
	var inquiries errgroup.Group
	inquiries.Go(func() error { a.explainFailures(ctx); return nil })
	for pong := a.search(ctx); pong != nil; pong = a.search(ctx) {
		if !a.answered.Swap(true) {
			_ = a.apply() // follow applies again, and reports the error
		}
		a.setConnected(*pong, a.tunnel.clusterKey())
		if err := a.stayConnected(ctx); ctx.Err() == nil {
			a.setDisconnected(err.Error())
		}
	}
	if addr := a.tunnel.clusterPeer().endpoint; a.connection().reason == "" {
		a.save(func(s *State) { s.use(addr, "") }) // the cluster may have moved the device since the last ping
	}
	_ = inquiries.Wait() // explainFailures returns no error
}

// stayConnected returns when a new handshake is needed, and says why.
func (a *Agent) stayConnected(ctx context.Context) error {
	a.doubt.raise() // the first ping has waited for the handshake, so its round trip is too long
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return a.monitor(ctx) })
	group.Go(func() error { return a.awaitSleep(ctx) })
	group.Go(func() error { a.follow(ctx); return nil })
	group.Go(func() error { a.measurePath(ctx); return nil })
	group.Go(func() error { a.returnToUDP(ctx); return nil })
	return group.Wait()
}

// NetworkChanged tells the agent that the host's addresses or routes have changed. It does not block.
func (a *Agent) NetworkChanged() { a.networkChanged.raise() }

func (a *Agent) connection() connection {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.current
}

func (a *Agent) roundTrip() time.Duration { return a.connection().pong.RTT }

// raiseRoundTrip has the round trip count as at least d, until the next ping is answered.
func (a *Agent) raiseRoundTrip(d time.Duration) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.current.pong.RTT = max(a.current.pong.RTT, d)
}

// setConnected records an answered ping. clusterKey is the key that was in use when the ping was sent.
func (a *Agent) setConnected(pong control.Pong, clusterKey key) {
	endpoint := a.tunnel.clusterPeer().endpoint
	a.mu.Lock()
	before := a.current
	a.current.reason, a.current.verdict, a.current.pong, a.current.endpoint = "", "", pong, endpoint
	a.mu.Unlock()
	moved := endpoint != before.endpoint || pong.Gateway != before.pong.Gateway
	if moved || before.reason != "" {
		name, transport := a.tcp.describe(endpoint)
		a.log.Info("connected", "gateway", pong.Gateway, "endpoint", name, "transport", transport)
		a.pathChanged.raise()
	}
	if isTCP(endpoint) != isTCP(before.endpoint) {
		a.transportChanged.raise()
		a.outdated.raise() // only UDP has spare peers
	}
	state := a.store.State()
	if moved || clusterKey != state.WorkingKey || before.saveErr != nil || state.Enrolment.Barred {
		a.save(func(s *State) {
			s.use(endpoint, pong.Gateway)
			s.WorkingKey, s.Enrolment.Barred = clusterKey, false
		})
	}
	if pong.Version != state.Config.Version {
		a.outdated.raise()
	}
}

func (a *Agent) setDisconnected(reason string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if reason = cmp.Or(a.current.verdict, reason); reason != a.current.reason {
		a.log.Warn("not connected", "reason", reason)
	}
	a.current.reason = reason
}

// save changes the state. A disk that fails does not end the tunnel: the status shows the error.
func (a *Agent) save(change func(*State)) {
	err := a.store.update(change)
	a.mu.Lock()
	defer a.mu.Unlock()
	if err != nil && a.current.saveErr == nil {
		a.log.Warn("cannot save the state; the next start will use older settings", "error", err)
	}
	a.current.saveErr = err
}

// logFailure logs the error of a repair that the next check or round repeats.
func (a *Agent) logFailure(err error) {
	if err != nil {
		a.log.Warn("cannot change the tunnel", "error", err)
	}
}
