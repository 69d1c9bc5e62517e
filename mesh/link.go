package mesh

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/internal/gateway"
)

const (
	controlTimeout = 5 * time.Second // timeout for one write
	goodbyeTimeout = 250 * time.Millisecond
)

// Reasons for closing a link.
var (
	errReplaced        = errors.New("replaced by a preferred link")
	errPeerGone        = errors.New("peer is down")
	errStalled         = errors.New("this process was suspended, or may have been restored")
	errGoodbyeSent     = errors.New("this gateway disconnected")
	errGoodbyeReceived = errors.New("peer disconnected")
	errBlocked         = errors.New("peer is blocked")
)

// link is the connection pair to one peer: a control connection, and a bulk connection that exists only while the
// control connection does. A closed link is never reused; a new link replaces it.
//
//	control ─ reader ─┬─► heartbeats, witnesses
//	                  ├─► inbox ─► one handler after the other
//	                  └─► calls ─► handlers, bounded
//	        ◄ writer ─── heartbeats before queued frames
//	bulk    ─ reader ───► Merge
//	        ◄ writer ─── digests, deltas
type link struct {
	mesh    *Mesh
	id      gateway.ID
	key     ed25519.PublicKey
	hello   hello // the peer's hello
	proto   uint  // version of the protocol on this link
	dialer  gateway.ID
	addr    netip.AddrPort // remote address; the peer's listener if we dialed; zero unless direct
	control *wire
	began   time.Time
	rtt     time.Duration // measured by the handshake; 0 if not measured

	// Set by agreeOnAddrs, like hello.Addr.
	ownAddr     netip.AddrPort // by which the peer knows this gateway
	betterAddr  netip.AddrPort // see returnToMeshNetwork; zero: none
	apart       bool           // the ends know each other by their outside addresses, if they have any
	toldOutside bool           // the own hello named an outside address

	out        chan []byte    // queued frames
	heartbeats chan heartbeat // buffered 1: the next heartbeat
	final      chan []byte    // buffered 1: the last frame of the link
	inbox      chan *message  // closed by the reader
	done       chan struct{}

	blocked  atomic.Bool // ignore incoming frames, see block
	expiring atomic.Bool // the link will close after leaveGrace, unless the peer is admitted again

	relayConns    atomic.Int32    // number of relay connections that are open or being dialed
	calledBack    chan *relayConn // unbuffered: passes incoming relay connections to requestRelayConn
	neighbors     idSet           // members to which the peer can relay; guarded by Mesh.mu
	sentNeighbors neighborList    // what the peer has been told; guarded by Mesh.mu

	unanswered    atomic.Pointer[time.Time] // when data was first sent after the last frame arrived; nil if none was
	heard         bool                      // a heartbeat has arrived; guarded by Mesh.mu
	awaitedEcho   uint64                    // the least Seq that the peer must echo, see confirmLinks; 0: none; guarded by Mesh.mu
	theirs        watchRequest
	sentUnwatched bool   // of the last heartbeat; used only by runHeartbeats
	sentCounter   uint64 // likewise
	sentSlack     uint8  // likewise
	sentView      uint32 // likewise

	mu         sync.Mutex // guards the fields below
	closed     bool
	cause      error
	calls      map[uint64]chan answer
	lastCall   uint64
	sent       [32]sentHeartbeat // recently sent heartbeats, indexed by Seq, to measure round trips
	peerSeq    uint64            // Seq of the last heartbeat received; 0 once echoed
	peerSeqAt  time.Time
	earlierSeq uint64    // for heartbeat.Earlier; 0 once sent
	sync       *syncConn // the bulk connection; nil if there is none
}

type sentHeartbeat struct {
	seq uint64
	at  time.Time
}

func newLink(m *Mesh, w *wire, theirs hello, dialer gateway.ID, addr netip.AddrPort) *link {
	proto, _ := commonVersion(theirs.ProtoMin, theirs.ProtoMax)
	return &link{
		mesh:       m,
		id:         gateway.IDOf(w.key),
		key:        w.key,
		hello:      theirs,
		proto:      proto,
		dialer:     dialer,
		addr:       addr,
		control:    w,
		began:      time.Now(),
		out:        make(chan []byte, queueLen),
		heartbeats: make(chan heartbeat, 1),
		final:      make(chan []byte, 1),
		inbox:      make(chan *message, inboxLen),
		done:       make(chan struct{}),
		calledBack: make(chan *relayConn),
		calls:      map[uint64]chan answer{},
	}
}

// run serves the link until it is closed.
func (l *link) run(ctx context.Context) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var g, calls errgroup.Group
	calls.SetLimit(maxCalls)
	g.Go(func() error { l.deliver(ctx); return nil })
	g.Go(func() error { l.close(l.write()); return nil })
	if l.dialer == l.mesh.self.id {
		g.Go(func() error { l.keepBulk(ctx); return nil })
	}
	inLink, over := context.WithCancel(ctx)
	if l.isDirect() && !l.listenAddr().IsValid() {
		g.Go(func() error { l.findListenAddr(inLink); return nil })
	}
	if l.betterAddr.IsValid() {
		g.Go(func() error { l.returnToMeshNetwork(inLink); return nil })
	}
	l.close(l.read(inLink, &calls))
	over()
	close(l.inbox)
	_ = calls.Wait()
	_ = g.Wait()
}

// close closes the link. Only the first cause is kept.
func (l *link) close(cause error) {
	l.mu.Lock()
	if l.closed {
		l.mu.Unlock()
		return
	}
	l.closed = true
	l.cause = cause
	x := l.sync
	l.mu.Unlock()
	l.control.close()
	if x != nil {
		x.wire.close()
	}
	close(l.done)
	l.mesh.onLinkClosed(l)
	l.mesh.log.Debug("link closed", "peer", l.id, "cause", cause)
}

// closeLinks closes links concurrently, and returns when all are closed. Closing a socket waits until its reader has
// been scheduled. On a busy host, the sum of those waits would be a further stall of the heartbeat loop.
func closeLinks(links []*link, cause error) {
	var g errgroup.Group
	for _, l := range links {
		g.Go(func() error { l.close(cause); return nil })
	}
	_ = g.Wait()
}

// put queues a frame for the control connection. It returns ErrBusy if the queue is full.
func (l *link) put(frame []byte) error {
	select {
	case l.out <- frame:
		return nil
	default:
		return ErrBusy
	}
}

// putHeartbeat replaces the next heartbeat. Only runHeartbeats calls it.
func (l *link) putHeartbeat(b heartbeat) {
	select {
	case <-l.heartbeats:
	default:
	}
	select {
	case l.heartbeats <- b:
	default:
	}
}

// goodbye queues a frame of kind k as the last frame of the link.
func (l *link) goodbye(k kind) { l.sendFinal(encode(k, nil)) }

func (l *link) sendFinal(frame []byte) {
	select {
	case l.final <- frame:
	default:
	}
}

// write sends queued frames until the link ends, heartbeats first.
func (l *link) write() error {
	if l.dialer == l.mesh.self.id {
		if err := l.control.write(controlTimeout, encode(kindOpen, nil)); err != nil {
			return fmt.Errorf("write control: %w", err)
		}
	}
	for {
		var frames [][]byte
		select {
		case b := <-l.heartbeats:
			frames = append(frames, l.stampHeartbeat(b))
		case f := <-l.out:
			frames = append(frames, f)
		case f := <-l.final:
			if err := l.control.write(goodbyeTimeout, f); err != nil {
				return err
			}
			// The reader closes the link when the peer closes its side.
			l.control.closeWrite()
			<-l.done
			return errGoodbyeSent
		case <-l.done:
			return nil
		}
		if err := l.control.write(controlTimeout, l.batch(frames)...); err != nil {
			return fmt.Errorf("write control: %w", err)
		}
	}
}

// batch adds more queued frames, up to about 16 KiB.
func (l *link) batch(frames [][]byte) [][]byte {
	n := len(frames[0])
	for n < 16<<10 {
		select {
		case b := <-l.heartbeats:
			frames = append(frames, l.stampHeartbeat(b))
		case f := <-l.out:
			frames = append(frames, f)
		default:
			return frames
		}
		n += len(frames[len(frames)-1])
	}
	return frames
}

// stampHeartbeat fills in the echo fields of a heartbeat just before it is sent, and encodes it.
func (l *link) stampHeartbeat(b heartbeat) []byte {
	now := time.Now()
	l.mu.Lock()
	if l.peerSeq != 0 && len(l.out) == 0 { // an echo must not overtake a call; see confirmLinks
		b.Echo = l.peerSeq
		b.Held = now.Sub(l.peerSeqAt).Microseconds()
		l.peerSeq = 0
	}
	b.Earlier = l.earlierSeq
	l.earlierSeq = 0
	l.sent[b.Seq%uint64(len(l.sent))] = sentHeartbeat{b.Seq, now}
	l.mu.Unlock()
	return encode(kindHeartbeat, b)
}

// onHeartbeat records a received heartbeat. If the heartbeat echoes one that we sent, onHeartbeat returns the
// round-trip time and true.
func (l *link) onHeartbeat(b heartbeat, now time.Time) (time.Duration, bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.peerSeq = b.Seq
	l.peerSeqAt = now
	held := time.Duration(b.Held) * time.Microsecond
	s := l.sent[b.Echo%uint64(len(l.sent))]
	if b.Echo == 0 || s.seq != b.Echo || b.Held < 0 || b.Held > time.Minute.Microseconds() {
		return 0, false
	}
	rtt := now.Sub(s.at) - held
	return max(rtt, 0), rtt < time.Minute
}

// read handles the frames of the control connection until it ends.
func (l *link) read(ctx context.Context, calls *errgroup.Group) error {
	for {
		k, body, err := l.control.read(controlLimit, 0)
		if err != nil {
			if errors.Is(err, io.EOF) {
				return io.EOF
			}
			return fmt.Errorf("read control: %w", err)
		}
		if l.blocked.Load() {
			continue
		}
		l.unanswered.Store(nil)
		switch k {
		case kindHeartbeat:
			err = l.mesh.onHeartbeat(l, body)
		case kindWitnessQuery:
			err = l.mesh.onWitnessQuery(l, body)
		case kindWitnessReply:
			err = l.mesh.onWitnessReply(l, body)
		case kindNeighbors:
			err = l.mesh.onNeighbors(l, body)
		case kindCallBack:
			l.onCallBack(ctx)
		case kindSend:
			err = l.onSend(body)
		case kindCall:
			err = l.onCall(ctx, calls, body)
		case kindAnswer:
			err = l.onAnswer(body)
		case kindClosing:
			l.mesh.markGone(l.id, l, Down, "peer is shutting down")
			return errGoodbyeReceived
		case kindLeaving:
			l.mesh.markGone(l.id, l, Left, "peer is leaving the cluster")
			return errGoodbyeReceived
		case kindRefuse:
			return l.mesh.onRefusal(l.key, parseRefusal(body))
		}
		if err != nil {
			return err
		}
	}
}
