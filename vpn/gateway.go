package vpn

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"log/slog"
	"net/netip"
	"runtime"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.zx2c4.com/wireguard/conn"
	wgtun "golang.zx2c4.com/wireguard/tun"

	"gatemesh/vpn/tun"
	"gatemesh/vpn/udp"
)

// ErrClosed is returned by Run after Close.
var ErrClosed = errors.New("gateway is closed")

// PortError is returned by New when the UDP port cannot be opened.
type PortError struct {
	Port uint16
	Err  error
}

func (e *PortError) Error() string { return fmt.Sprintf("open UDP port %d: %v", e.Port, e.Err) }
func (e *PortError) Unwrap() error { return e.Err }

// Gateway is the WireGuard engine behind one UDP port. All methods may be called at any time from any goroutine.
type Gateway struct {
	cfg     Config
	start   time.Time                    // zero point of the engine's clock; an hour before New, so that 0 can mean never
	dev     atomic.Pointer[wgtun.Device] // written by New and Reopen
	receive []conn.ReceiveFunc
	port    uint16
	batch   int // the bind's batch size

	incarnation        atomic.Uint64
	allowed            allowedIPs
	routes             routes
	trunks             trunkTable
	indices            indexTable
	schedule           *schedule
	events             *eventQueue
	ended              endedUsage
	initiations        *initiationQueue
	imports            *importedSessions
	importedFlows      importedFlows
	dueFlows           dueFlows
	tickles            tickles
	moves              inboundMoves
	shapers            shapers
	unknownIndices     *unknownIndexLimiter
	handshakes         *handshakeQueue
	identities         clusterIdentities
	backupPeers        *backupPeerTable
	channels           *channelTable
	echoes             echoTable
	streams            streamTable
	knownSources       *knownSources
	staticSecrets      staticSecretCache
	sendDeadline       atomic.Int64                         // on the engine's clock; see SetSendDeadline
	partitionSuspected atomic.Bool                          // see SetPartitionSuspected
	unknownSourceWatch atomic.Pointer[func(netip.AddrPort)] // see WatchUnknownSources
	deferRenewals      atomic.Bool
	behindBalancer     atomic.Bool
	early              earlyMessages
	clockAdvance       atomic.Int64  // total duration passed to AdvanceClock
	staged             atomic.Int64  // number of packets that wait for keys, across all devices
	confirmed          atomic.Int64  // number of devices with a current keypair
	generation         atomic.Uint64 // incremented by Refresh, when the results of Lookup may have changed
	exported           atomic.Uint64 // number of the last export
	lastRenewal        atomic.Int64  // when the last handshake after a takeover was scheduled, on the engine's clock
	count              counters

	pending pendingHandshakes

	mu    sync.Mutex // guards the field below
	peers map[Key]*peer

	life struct {
		sync.Mutex                // guards the fields below
		closed     chan struct{}  // closed by Close
		running    sync.WaitGroup // counts the running call of Run
		isClosed   bool
		started    bool
		isRunning  bool
		ended      bool         // Run has ended: bind and TUN are closed
		closeIO    func() error // closes bind and TUN, once
	}
}

// New opens the UDP port but starts no goroutine. It returns a *PortError if the port cannot be opened.
func New(cfg Config) (*Gateway, error) {
	if cfg.TUN == nil {
		return nil, errors.New("no TUN device")
	}
	if cfg.Bind == nil && cfg.Portable {
		cfg.Bind = conn.NewStdNetBind()
	} else if cfg.Bind == nil {
		cfg.Bind = udp.New(tun.MaxQueues())
	}
	if cfg.MTU == 0 {
		cfg.MTU = defaultMTU
	}
	if cfg.Now == nil {
		cfg.Now = time.Now
	}
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}
	if cfg.Steer == nil {
		cfg.Steer = func(Key, Route, []byte) bool { return true }
	}
	if cfg.Notify == nil {
		cfg.Notify = func(Event) {}
	}
	if cfg.BackupPeer == nil {
		cfg.BackupPeer = func(BackupPeerEvent) {}
	}
	g := &Gateway{
		cfg:            cfg,
		start:          time.Now().Add(-time.Hour),
		schedule:       newSchedule(),
		events:         newEventQueue(),
		initiations:    newInitiationQueue(),
		imports:        newImportedSessions(),
		unknownIndices: newUnknownIndexLimiter(),
		handshakes:     newHandshakeQueue(),
		channels:       newChannelTable(),
		knownSources:   newKnownSources(),
		peers:          make(map[Key]*peer),
	}
	g.routes.init()
	g.count.stripes = make([]traffic, 1+stripesPerShard*tun.MaxQueues())
	g.dueFlows.wake, g.tickles.wake = make(chan struct{}, 1), make(chan struct{}, 1)
	g.moves.wake = make(chan struct{}, 1)
	g.shapers.wake, g.shapers.seed = make(chan struct{}, 1), maphash.MakeSeed()
	g.dev.Store(&cfg.TUN)
	g.cfg.TUN = nil
	g.renewIncarnation()
	g.life.closed = make(chan struct{})
	g.life.closeIO = g.ioCloser()
	if err := g.open(); err != nil {
		g.life.closeIO()
		return nil, err
	}
	return g, nil
}

func (g *Gateway) open() (err error) {
	if g.cfg.Lookup == nil {
		return errors.New("no lookup function")
	}
	if g.cfg.MTU < 576 || g.cfg.MTU > 1<<16-1 {
		return fmt.Errorf("MTU %d is not between 576 and 65535", g.cfg.MTU)
	}
	keys := g.cfg.ClusterKeys
	if keys == nil {
		keys = []ClusterKey{{Private: g.cfg.PrivateKey, First: true}}
	}
	if err := g.SetClusterKeys(keys...); err != nil {
		return err
	}
	clear(g.cfg.PrivateKey[:])
	g.cfg.ClusterKeys = nil
	if g.backupPeers, err = newBackupPeerTable(g.cfg.GatewayKey); err != nil {
		return err
	}
	clear(g.cfg.GatewayKey[:])
	g.openTrunks()
	if g.receive, g.port, err = g.cfg.Bind.Open(g.cfg.Port); err != nil {
		return &PortError{g.cfg.Port, err}
	}
	g.batch = g.cfg.Bind.BatchSize()
	return nil
}

// Run moves packets until ctx is done, and then returns nil. It returns an error that wraps ErrSocket or ErrTUN if the port or
// the TUN was closed or set down externally, or has failed continuously for 5 s. Sessions survive such an error, and the caller
// may call Reopen. Any other socket or TUN error is counted, and the failed operation is retried. The port and the TUN are
// closed when Run returns.
func (g *Gateway) Run(ctx context.Context) error {
	closeIO, err := g.beginRun()
	if err != nil {
		return err
	}
	defer g.endRun()

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return g.unblock(ctx, cancel, closeIO) })
	g.movePackets(ctx, group)
	defer g.streams.receivers.Store(nil)
	for range workers(runtime.GOMAXPROCS(0)) {
		group.Go(func() error { return g.handshakeWorker(ctx) })
	}
	group.Go(func() error { return g.sendCookies(ctx) })
	group.Go(func() error { return g.runTimers(ctx) })
	group.Go(func() error { return g.runTickles(ctx) })
	group.Go(func() error { return g.runMoves(ctx) })
	group.Go(func() error { return g.notify(ctx) })
	group.Go(func() error { return g.watchTUN(ctx) })
	group.Go(func() error { return g.watchBackupPeers(ctx) })
	return group.Wait()
}

// workers returns the number of handshake workers. One processor is reserved for packets: when handshakes keep all processors
// busy, Go's scheduler polls the sockets only every 10 ms.
func workers(processors int) int { return max(1, processors-1) }

// beginRun marks the gateway as running, or fails if it cannot run now. It returns the function that closes the bind and the
// TUN.
func (g *Gateway) beginRun() (closeIO func() error, err error) {
	g.life.Lock()
	defer g.life.Unlock()
	switch {
	case g.life.isClosed:
		return nil, ErrClosed
	case g.life.isRunning || g.life.ended:
		return nil, errors.New("gateway has been run already")
	}
	g.life.started, g.life.isRunning = true, true
	g.life.running.Add(1)
	return g.life.closeIO, nil
}

func (g *Gateway) endRun() {
	g.life.Lock()
	defer g.life.Unlock()
	g.life.isRunning, g.life.ended = false, true
	g.life.running.Done()
}

// unblock waits for ctx or Close, and then closes the socket and the TUN to stop the goroutines that read them.
func (g *Gateway) unblock(ctx context.Context, cancel context.CancelFunc, closeIO func() error) error {
	select {
	case <-ctx.Done():
	case <-g.life.closed:
		cancel()
	}
	closeIO() // Gateway.Close reports the error
	return nil
}

// notify passes events to Config.Notify, in their order.
func (g *Gateway) notify(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-g.events.wake:
			for _, n := range g.events.take() {
				g.cfg.Notify(n.current())
				if n.keys != nil {
					n.keys.unreported.Store(false)
				}
			}
		}
	}
}

// Close stops Run and waits for it, closes the port and the TUN, and erases all keys. No events are reported afterwards. It
// returns the error from closing the port and the TUN, even if Run closed them.
func (g *Gateway) Close() error {
	g.life.Lock()
	if !g.life.isClosed {
		g.life.isClosed = true
		close(g.life.closed)
	}
	g.life.Unlock()
	g.life.running.Wait()
	g.life.Lock()
	closeIO := g.life.closeIO // Reopen cannot replace it any more
	g.life.Unlock()
	err := closeIO()
	for _, p := range g.allPeers() {
		g.endSession(p, true)
	}
	g.SetTrunks()
	g.staticSecrets.erase()
	g.imports.clear()
	g.backupPeers.drop(g.backupPeers.devices()...)
	return err
}

// tun returns the current TUN device, which Reopen replaces.
func (g *Gateway) tun() wgtun.Device { return *g.dev.Load() }

// Port is the UDP port in use.
func (g *Gateway) Port() uint16 { return g.port }

// now is the engine's clock: the time since start. It continues while the process is stopped. AdvanceClock adds the
// time for which the host was suspended.
func (g *Gateway) now() time.Duration {
	return time.Since(g.start) + time.Duration(g.clockAdvance.Load())
}

// SetSendDeadline allows handshake and transport messages to be sent until deadline. Derive deadline from time.Now, so that wall
// clock steps do not affect it. The zero time stops sending at once, and nothing is sent before the first call. After the
// deadline, data is dropped and handshakes are retried.
func (g *Gateway) SetSendDeadline(deadline time.Time) {
	if deadline.IsZero() {
		g.sendDeadline.Store(0)
		return
	}
	g.sendDeadline.Store(int64(deadline.Sub(g.start)) + g.clockAdvance.Load())
}

// AdvanceClock adds d, the time for which the host was suspended, to the engine's clock, because the monotonic clock stops
// during a suspend. Keys age by d, and the send deadline may pass. It ignores d <= 0.
func (g *Gateway) AdvanceClock(d time.Duration) {
	if d <= 0 {
		return
	}
	g.clockAdvance.Add(int64(d))
	wake(g.schedule.wake)
}

// send sends sealed messages unless the send deadline has passed, and reports whether it sent them. The deadline is checked once per
// batch, after sealing, as late as possible. A process that was stopped past the deadline thus sends nothing when it resumes.
func (g *Gateway) send(messages [][]byte, to *endpoint) bool {
	if to.via != nil {
		return (to.direct == nil || g.send(messages, to.direct)) && g.sendThrough(to.via, messages)
	}
	if g.fenced() {
		g.count.fenced.Add(uint64(len(messages)))
		return false
	}
	g.sendUnfenced(messages, to)
	return true
}

// sendUnfenced sends sealed messages straight to an address, in batches.
func (g *Gateway) sendUnfenced(messages [][]byte, to *endpoint) {
	var bare conn.Endpoint // nil until the source is refused
	for len(messages) > 0 {
		n := min(len(messages), g.batch)
		if to.single.Load() {
			n = 1
		}
		err := g.write(messages[:n], cmp.Or(bare, to.Endpoint))
		if n > 1 && tooLarge(err) {
			to.single.Store(true)
			continue // resend all: the device drops duplicates as replays
		}
		if bare == nil && sourceRefused(err) {
			if bare = g.withoutSource(to); bare != nil {
				to.single.Store(false) // the source may have been the reason why a batch was refused
				continue
			}
		}
		if err != nil {
			g.sendFailed(to, err)
		}
		messages = messages[n:]
	}
}

// tooLarge reports whether the kernel may have refused a batch because its segments exceed the path MTU: segmentation offload
// does not fragment. The errno depends on the kernel version.
func tooLarge(err error) bool {
	return errors.Is(err, syscall.EMSGSIZE) || errors.Is(err, syscall.EINVAL)
}

func (g *Gateway) sendFailed(to *endpoint, err error) {
	var gso conn.ErrUDPGSODisabled
	if errors.As(err, &gso) {
		g.cfg.Log.Info("UDP segmentation offload switched off", "error", err)
		err = gso.RetryErr
	}
	if err != nil {
		g.count.sendErrors.Add(1)
		g.cfg.Log.Debug("send", "to", to.addr, "error", err)
	}
}

// fenced reports whether the send deadline has passed.
func (g *Gateway) fenced() bool { return int64(g.now()) >= g.sendDeadline.Load() }

// Run wraps one of these errors if it stops before its context is done. Sessions are kept; call Reopen and Run to continue them.
var (
	ErrSocket = errors.New("UDP socket failed")
	ErrTUN    = errors.New("TUN failed")
)

// minDownTime is how long the TUN must be down to count as failed. The delay is needed because the TUN also reports being down
// briefly during setup.
const minDownTime = time.Second

// Reopen reopens the port and replaces the TUN after Run has returned ErrSocket or ErrTUN, so that Run can be called again. The
// Gateway takes ownership of dev, even if Reopen fails. Reopen may be retried after an error.
func (g *Gateway) Reopen(dev wgtun.Device) error {
	g.life.Lock()
	defer g.life.Unlock()
	switch {
	case g.life.isClosed:
		return errors.Join(ErrClosed, dev.Close())
	case g.life.isRunning || !g.life.started:
		return errors.Join(errors.New("gateway has not failed"), dev.Close())
	}
	receive, _, err := g.cfg.Bind.Open(g.port)
	if err != nil {
		return errors.Join(&PortError{g.port, err}, dev.Close())
	}
	g.receive, g.life.ended = receive, false
	g.dev.Store(&dev)
	g.life.closeIO = g.ioCloser()
	return nil
}

// ioCloser returns a function that closes the current bind and TUN, once.
func (g *Gateway) ioCloser() func() error {
	bind, dev := g.cfg.Bind, g.tun()
	return sync.OnceValue(func() error { return errors.Join(bind.Close(), dev.Close()) })
}

// watchTUN returns an error when the interface is set down, because it would drop the packets of devices.
func (g *Gateway) watchTUN(ctx context.Context) error {
	down := time.NewTimer(time.Hour)
	down.Stop()
	defer down.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-down.C:
			return fmt.Errorf("%w: interface is down", ErrTUN)
		case e, ok := <-g.tun().Events():
			switch {
			case !ok: // closed; the goroutine that reads returns the error
				return nil
			case e&wgtun.EventUp != 0:
				down.Stop()
			case e&wgtun.EventDown != 0:
				down.Reset(minDownTime)
			}
		}
	}
}
