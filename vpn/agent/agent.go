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

// Options configures an Agent. Only Network and Log are required.
type Options struct {
	Network Network
	Log     *slog.Logger
	Report  control.Report
	// Interface or Proxy is shown in the status as the way that programs reach the tunnel.
	Interface, Proxy string

	Bind conn.Bind // nil: UDP sockets
	Mark uint32    // the sockets' fwmark; 0: none
	// Lookup resolves host names outside the tunnel, like [net.Resolver.LookupNetIP]. If nil, the system's resolver is used.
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

	woke           signal // the device woke from sleep
	networkChanged signal // the host's addresses or routes have changed
	checkNow       signal // requests an immediate tunnel check
	outdated       signal // the gateway has a newer configuration
	pathChanged    signal // requests a path MTU measurement
	roundFailed    signal // a search round ended without a response

	transportChanged signal     // switched between UDP and TCP
	returns          udpReturns // used only by returnToUDP

	applying sync.Mutex // held by apply; guards source
	source   netip.Addr // source address of client

	mu      sync.Mutex // guards current
	current connection
}

// connection is the last observed state of the connection.
type connection struct {
	reason    string // why the client is not connected; "" if it is
	rejection string // why the cluster refuses the device, as reported by the device port; overrides reason
	pong      control.Pong
	endpoint  netip.AddrPort
	pathMTU   int   // 0 if the configured MTU works or the path MTU is unknown
	applyErr  error // result of the last apply
	saveErr   error // result of the last save
}

// New opens the UDP socket and applies the saved addresses and MTU. On error the caller must close the network. Otherwise the
// caller must call Run, which closes it.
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
		woke: newSignal(), networkChanged: newSignal(), checkNow: newSignal(), outdated: newSignal(), pathChanged: newSignal(),
		roundFailed: newSignal(), transportChanged: newSignal(),
	}
	a.tcp = newTCPBind(o.Bind, o.Dialer, a.checkNow.raise)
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
	if err := a.apply(); err != nil { // not fatal: a working configuration can only arrive through the tunnel
		a.log.Warn("cannot apply the saved configuration", "error", err)
	}
	return a, nil
}

// Run enrols the device if necessary, and keeps it connected until ctx is done or the network's TUN device fails. Then it closes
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

// connect keeps the enrolled device connected until ctx is done. After it returns, no goroutine changes the tunnel or the
// network.
func (a *Agent) connect(ctx context.Context) {
	var queries errgroup.Group
	queries.Go(func() error { a.explainFailures(ctx); return nil })
	for pong := a.search(ctx); pong != nil; pong = a.search(ctx) {
		if !a.answered.Swap(true) {
			_ = a.apply() // follow retries and reports the error
		}
		a.setConnected(*pong, a.tunnel.clusterKey())
		if err := a.stayConnected(ctx); ctx.Err() == nil {
			a.setDisconnected(err.Error())
		}
	}
	if addr := a.tunnel.clusterPeer().endpoint; a.connection().reason == "" {
		a.save(func(s *State) { s.use(addr, "") }) // the device may have migrated since the last ping
	}
	_ = queries.Wait() // explainFailures returns no error
}

// stayConnected maintains the connection until a new handshake is needed, and returns the reason.
func (a *Agent) stayConnected(ctx context.Context) error {
	a.checkNow.raise() // measure the RTT again: the first ping also waited for the handshake
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return a.monitor(ctx) })
	group.Go(func() error { return a.awaitSleep(ctx) })
	group.Go(func() error { a.follow(ctx); return nil })
	group.Go(func() error { a.measurePath(ctx); return nil })
	group.Go(func() error { a.returnToUDP(ctx); return nil })
	return group.Wait()
}

// NetworkChanged notifies the agent that the host's addresses or routes have changed. It does not block.
func (a *Agent) NetworkChanged() { a.networkChanged.raise() }

func (a *Agent) connection() connection {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.current
}

func (a *Agent) roundTrip() time.Duration { return a.connection().pong.RTT }

// raiseRoundTrip raises the RTT estimate to at least d, until the next ping is answered.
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
	a.current.reason, a.current.rejection, a.current.pong, a.current.endpoint = "", "", pong, endpoint
	a.mu.Unlock()
	moved := endpoint != before.endpoint || pong.Gateway != before.pong.Gateway
	if moved || before.reason != "" {
		name, transport := a.tcp.describe(endpoint)
		a.log.Info("connected", "gateway", pong.Gateway, "endpoint", name, "transport", transport)
		a.pathChanged.raise()
	}
	if isTCP(endpoint) != isTCP(before.endpoint) {
		a.transportChanged.raise()
		a.outdated.raise() // backup peers exist only over UDP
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
	if reason = cmp.Or(a.current.rejection, reason); reason != a.current.reason {
		a.log.Warn("not connected", "reason", reason)
	}
	a.current.reason = reason
}

// save updates and writes the state. A disk error does not stop the tunnel; it appears in the status.
func (a *Agent) save(change func(*State)) {
	err := a.store.update(change)
	a.mu.Lock()
	defer a.mu.Unlock()
	if err != nil && a.current.saveErr == nil {
		a.log.Warn("cannot save the state; the next start will use older settings", "error", err)
	}
	a.current.saveErr = err
}

// logFailure logs a failed tunnel change, which the next check or search round retries.
func (a *Agent) logFailure(err error) {
	if err != nil {
		a.log.Warn("cannot change the tunnel", "error", err)
	}
}
