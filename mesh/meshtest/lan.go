package meshtest

import (
	"context"
	"log/slog"
	"net"
	"net/netip"
	"time"

	"gatemesh/mesh/discovery"
)

const lanQuery = time.Second // how often a receiver sends queries, like multicast DNS

// lan is the multicast of a network. Network.mu guards it.
type lan struct{ conns map[*lanConn]bool }

func newLANState() lan { return lan{map[*lanConn]bool{}} }

// drop closes the connections of h. The caller holds n.mu.
func (l *lan) drop(h *Host) {
	for c := range l.conns {
		if c.host == h {
			c.close()
		}
	}
}

// LAN returns multicast for the host at addr, which must exist. All hosts are on one segment.
func (n *Network) LAN(addr netip.Addr) discovery.LAN {
	n.mu.Lock()
	defer n.mu.Unlock()
	return lanHost{n, n.hosts[addr]}
}

type lanHost struct {
	net  *Network
	host *Host
}

// Open implements [discovery.LAN].
func (l lanHost) Open(_ string, port uint16, _ *slog.Logger) (discovery.Conn, error) {
	l.net.mu.Lock()
	defer l.net.mu.Unlock()
	h := l.host
	if h == nil || h.dead {
		return nil, &net.OpError{Op: "listen", Net: "udp", Err: net.ErrClosed}
	}
	c := &lanConn{
		net: l.net, host: h, port: port,
		seen: make(chan heard, 256), closed: make(chan struct{}),
	}
	l.net.lan.conns[c] = true
	c.ask()
	return c, nil
}

type heard struct {
	beacon []byte
	from   netip.AddrPort
}

// lanConn is the multicast of one process. Network.mu guards done, beacon and timer.
type lanConn struct {
	net    *Network
	host   *Host
	port   uint16
	seen   chan heard
	closed chan struct{}
	done   bool
	beacon []byte
	timer  *time.Timer
}

// ask sends a multicast query to all other processes, now and then every second. Queries and answers may get lost. The
// caller holds n.mu.
func (c *lanConn) ask() {
	for other := range c.net.lan.conns {
		if other != c && other.beacon != nil && c.net.passes(c.host.addr, other.host.addr) && !c.net.lost() {
			other.tell(c)
		}
	}
	c.timer = time.AfterFunc(lanQuery, func() {
		c.net.mu.Lock()
		defer c.net.mu.Unlock()
		if !c.done {
			c.ask()
		}
	})
}

// tell sends the beacon of c to another process. The caller holds n.mu.
func (c *lanConn) tell(to *lanConn) {
	if !c.net.passes(c.host.addr, to.host.addr) || c.net.lost() {
		return
	}
	h := heard{append([]byte(nil), c.beacon...), netip.AddrPortFrom(c.host.addr, c.port)}
	time.AfterFunc(c.net.delay(), func() {
		select {
		case to.seen <- h:
		default:
		}
	})
}

// Announce implements [discovery.Conn].
func (c *lanConn) Announce(beacon []byte) error {
	c.net.mu.Lock()
	defer c.net.mu.Unlock()
	if c.done {
		return net.ErrClosed
	}
	c.beacon = append([]byte(nil), beacon...)
	for other := range c.net.lan.conns {
		if other != c {
			c.tell(other)
		}
	}
	return nil
}

// Receive implements [discovery.Conn].
func (c *lanConn) Receive(ctx context.Context) ([]byte, netip.AddrPort, error) {
	select {
	case h := <-c.seen:
		return h.beacon, h.from, nil
	case <-c.closed:
		return nil, netip.AddrPort{}, net.ErrClosed
	case <-ctx.Done():
		return nil, netip.AddrPort{}, ctx.Err()
	}
}

// Query implements [discovery.Conn]. It does nothing, because no firewall drops the answers to the periodic queries.
func (*lanConn) Query() {}

// Close implements [discovery.Conn].
func (c *lanConn) Close() error {
	c.net.mu.Lock()
	defer c.net.mu.Unlock()
	c.close()
	return nil
}

// close is Close for callers that hold Network.mu.
func (c *lanConn) close() {
	if c.done {
		return
	}
	c.done = true
	c.timer.Stop()
	close(c.closed)
	delete(c.net.lan.conns, c)
}
