package vpn

import (
	"crypto/rand"
	"net/netip"
	"sync"
	"sync/atomic"

	"golang.zx2c4.com/wireguard/conn"

	"gatemesh/vpn/tun"
)

// A stream is a TCP connection that carries the datagrams of one device. It gets a synthetic address, which replaces
// the device's UDP address in the engine and across the cluster. Roaming, proxies and failover then work as for a
// device behind a NAT that admits only one gateway. The address is in the multicast range ff00::/8, so it is never the
// source of a real datagram (RFC 4291, section 2.7):
//
//	ff │ ff ff ff, the IPv4 address, 00 │ 7 random bytes      with the TCP source port
//	ff │ the /64 of the IPv6 address    │ 7 random bytes
//
// Limits per /64 therefore apply to an IPv4 address or a /56. The random bytes distinguish connections with the same
// source, such as those from reverse proxies on the loopback interfaces of two gateways.

// IsStream reports whether a device's address belongs to a [Stream]. Only the gateway that holds the connection can
// send to it.
func IsStream(addr netip.AddrPort) bool { return addr.Addr().Is6() && addr.Addr().As16()[0] == 0xff }

func newStreamAddr(source netip.AddrPort) netip.AddrPort {
	b := [16]byte{0xff, 0xff, 0xff, 0xff}
	if ip := source.Addr().Unmap(); ip.Is4() {
		copy(b[4:8], ip.AsSlice())
	} else {
		copy(b[1:9], ip.AsSlice())
	}
	rand.Read(b[9:])
	return netip.AddrPortFrom(netip.AddrFrom16(b), source.Port())
}

// SourceIP returns the IP address that a device's datagrams come from. For a stream over IPv6, only the /64 is known.
func SourceIP(addr netip.AddrPort) netip.Addr {
	b := addr.Addr().As16()
	switch {
	case !IsStream(addr):
		return addr.Addr()
	case b[1] == 0xff:
		return netip.AddrFrom4([4]byte(b[4:8]))
	}
	var network [16]byte
	copy(network[:], b[1:9])
	return netip.AddrFrom16(network)
}

// AddrText formats a device's address for display: HOST:PORT, or HOST:PORT/tcp for a stream.
func AddrText(addr netip.AddrPort) string {
	if IsStream(addr) {
		return netip.AddrPortFrom(SourceIP(addr), addr.Port()).String() + "/tcp"
	}
	return addr.String()
}

// streamEndpoint is the address of a stream as a conn.Endpoint. It is never passed to the bind.
type streamEndpoint struct{ netip.AddrPort }

func (*streamEndpoint) ClearSrc()             {}
func (*streamEndpoint) SrcToString() string   { return "" }
func (*streamEndpoint) SrcIP() netip.Addr     { return netip.Addr{} }
func (e *streamEndpoint) DstToString() string { return e.String() }
func (e *streamEndpoint) DstIP() netip.Addr   { return e.Addr() }
func (e *streamEndpoint) DstToBytes() []byte  { return e.AppendTo(nil) }

// streamTable holds the open streams.
type streamTable struct {
	open      sync.Map                       // *Stream by its netip.AddrPort
	receivers atomic.Pointer[chan *receiver] // pool of idle receivers, shared by all streams; nil: Run is not running
}

// startStreams makes one receiver for each shard.
func (e *Engine) startStreams(queues []tun.Queue, mergesUDP bool) {
	receivers := make(chan *receiver, tun.MaxQueues())
	for i := range cap(receivers) {
		receivers <- e.newReceiver(writerOf(queues, i, mergesUDP))
	}
	e.streams.receivers.Store(&receivers)
}

// Stream is the engine's end of a TCP connection that carries a device's datagrams.
type Stream struct {
	engine *Engine
	from   *streamEndpoint
	send   func(datagrams [][]byte)
}

// OpenStream adds a connection from that source. The packet path calls send, from several goroutines: it must not
// block, and must copy what it keeps. The caller must call Close.
func (e *Engine) OpenStream(source netip.AddrPort, send func(datagrams [][]byte)) *Stream {
	s := &Stream{engine: e, from: &streamEndpoint{newStreamAddr(source)}, send: send}
	e.streams.open.Store(s.from.AddrPort, s)
	return s
}

// Receive handles datagrams as if a socket had received them, and may overwrite them. It drops gateway-to-gateway
// messages, and drops everything while Run is not running.
func (s *Stream) Receive(datagrams [][]byte) {
	e := s.engine
	receivers := e.streams.receivers.Load()
	if receivers == nil {
		return
	}
	r := <-*receivers
	now := e.now()
	for _, m := range datagrams {
		if messageType(m) == 0 {
			e.count.malformed.Add(1)
			continue
		}
		r.datagram(m, len(m), s.from, now)
	}
	r.flush(now)
	*receivers <- r
}

// InUse reports whether the stream is the confirmed address of a session, either here or at a serving gateway for which
// this gateway is the proxy. A device has only one confirmed address.
func (s *Stream) InUse() bool {
	return s.engine.knownSources.has(s.from.AddrPort) || s.engine.channels.uplinksOf(s.from.AddrPort).inUse != nil
}

// Close removes the stream. The session stays, and what is sent to the stream's address is lost.
func (s *Stream) Close() { s.engine.streams.open.Delete(s.from.AddrPort) }

// write sends messages through the bind or, if the destination is a stream address, through that stream.
func (e *Engine) write(messages [][]byte, to conn.Endpoint) error {
	ep, ok := to.(*streamEndpoint)
	if !ok {
		return e.cfg.Bind.Send(messages, to)
	}
	if s, open := e.streams.open.Load(ep.AddrPort); open {
		s.(*Stream).send(messages)
	}
	return nil
}
