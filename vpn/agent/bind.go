package agent

import (
	"bytes"
	"errors"
	"net/netip"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.zx2c4.com/wireguard/conn"
	"golang.zx2c4.com/wireguard/device"
)

// searchBind is a conn.Bind that lets the gateway search control where and when handshake initiations for the cluster are sent.
//
// WireGuard can complete only its latest handshake, so a new initiation per gateway would cancel the earlier attempts. During a
// search the bind therefore holds the initiation back, and the search sends copies of it. A gateway that has already seen the
// timestamp drops the copy as a replay. If two gateways respond, the device uses the first response.
type searchBind struct {
	conn.Bind
	searching atomic.Bool
	received  signal // a datagram has arrived during a search

	mu         sync.Mutex           // guards the fields below
	cluster    device.CookieChecker // recognizes initiations for the cluster's key by their mac1
	initiation []byte               // the latest initiation held back; nil if none
	lastSent   time.Time            // when the last initiation for the cluster was sent
	keepalive  chan struct{}        // closed after the next keepalive is sent; nil if nobody waits
}

// errOversized is WSAEMSGSIZE, which Windows returns for a datagram that is larger than the buffer. Other systems truncate.
const errOversized = syscall.Errno(10040)

// Open implements conn.Bind.
func (b *searchBind) Open(port uint16) ([]conn.ReceiveFunc, uint16, error) {
	receivers, port, err := b.Bind.Open(port)
	for i, receive := range receivers {
		receivers[i] = func(packets [][]byte, sizes []int, from []conn.Endpoint) (int, error) {
			n, err := receive(packets, sizes, from)
			if errors.Is(err, errOversized) { // drop the datagram; an error would end WireGuard's receive loop
				return 0, nil
			}
			if n > 0 && b.searching.Load() {
				b.received.raise()
			}
			return n, err
		}
	}
	return receivers, port, err
}

// Send implements conn.Bind.
func (b *searchBind) Send(messages [][]byte, to conn.Endpoint) error {
	if m := messages[0]; len(m) == device.MessageInitiationSize && m[0] == device.MessageInitiationType && b.hold(m) {
		return nil
	}
	if len(messages[0]) == device.MessageKeepaliveSize {
		defer b.keepaliveSent()
	}
	return b.Bind.Send(messages, to)
}

// nextKeepalive returns a channel that is closed when WireGuard next sends a keepalive to any peer.
func (b *searchBind) nextKeepalive() <-chan struct{} {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.keepalive == nil {
		b.keepalive = make(chan struct{})
	}
	return b.keepalive
}

func (b *searchBind) keepaliveSent() {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.keepalive != nil {
		close(b.keepalive)
		b.keepalive = nil
	}
}

// hold stores an initiation for the cluster during a search, and reports whether it did so.
func (b *searchBind) hold(initiation []byte) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if !b.cluster.CheckMAC1(initiation) {
		return false
	}
	if b.searching.Load() {
		b.initiation = bytes.Clone(initiation)
		return true
	}
	b.lastSent = time.Now()
	return false
}

func (b *searchBind) setClusterKey(k key) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.cluster.Init(device.NoisePublicKey(k))
	b.initiation = nil
}

// sendInitiation sends a copy of the initiation that was held back last.
func (b *searchBind) sendInitiation(to netip.AddrPort) error {
	endpoint, err := b.ParseEndpoint(to.String())
	if err != nil {
		return err
	}
	b.mu.Lock()
	initiation := b.initiation
	b.lastSent = time.Now()
	b.mu.Unlock()
	if initiation == nil {
		return nil
	}
	return b.Bind.Send([][]byte{initiation}, endpoint)
}

// initiationGap is the minimum time between two new initiations. A gateway ignores a second initiation within 20 ms, and
// handshake timestamps have a resolution of 17 ms.
const initiationGap = 50 * time.Millisecond

// untilNextInitiation returns how long a new initiation has to wait. It may be negative.
func (b *searchBind) untilNextInitiation() time.Duration {
	b.mu.Lock()
	defer b.mu.Unlock()
	return time.Until(b.lastSent.Add(initiationGap))
}
