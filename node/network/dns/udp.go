package dns

import (
	"context"
	"errors"
	"net"
	"runtime"
	"time"

	"golang.org/x/net/ipv4"
	"golang.org/x/net/ipv6"
)

const (
	socketBuffer = 1 << 20 // bytes
	batchSize    = 64      // datagrams

	// A wakeup costs more than an answer, so under load the server pauses briefly to read larger batches.
	busyWindow  = 10 * time.Millisecond
	busyQueries = 30 // in that window
	busyPause   = 4 * time.Millisecond
)

// udpConn is an operating system UDP socket.
type udpConn interface {
	net.PacketConn
	SetReadBuffer(bytes int) error
}

// serveUDP answers queries until ctx ends, and then closes c. Other read errors affect only one datagram and are ignored.
func (s *Server) serveUDP(ctx context.Context, c net.PacketConn) {
	context.AfterFunc(ctx, func() { c.Close() })
	if u, ok := c.(udpConn); ok && runtime.GOOS == "linux" {
		s.serveBatches(ctx, u)
		return
	}
	for b := make([]byte, maxDatagram+1); ctx.Err() == nil; {
		n, from, err := c.ReadFrom(b)
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if answer := s.publicZone().answerDatagram(b[:n]); answer != nil && err == nil {
			s.count.public.Add(1)
			_, _ = c.WriteTo(answer, from) // the source is forged, or will retry
		}
	}
}

// serveBatches answers queries in batches. Each answer is sent from the address that its query was sent to.
func (s *Server) serveBatches(ctx context.Context, u udpConn) {
	_ = u.SetReadBuffer(socketBuffer) // best effort
	c := ipv4.NewPacketConn(u)        // its batches carry both IP versions
	if addrOf(u.LocalAddr()).IsUnspecified() && ipv6.NewPacketConn(u).SetControlMessage(ipv6.FlagDst, true) != nil {
		_ = c.SetControlMessage(ipv4.FlagDst, true) // the host has no IPv6
	}
	in, out := make([]ipv4.Message, batchSize), make([]ipv4.Message, 0, batchSize)
	for i := range in {
		in[i].Buffers, in[i].OOB = [][]byte{make([]byte, maxDatagram+1)}, ipv6.NewControlMessage(ipv6.FlagDst)
	}
	var rate meter
	for ctx.Err() == nil {
		n, err := c.ReadBatch(in, 0)
		if errors.Is(err, net.ErrClosed) {
			return
		} else if err != nil {
			continue
		}
		z, answers := s.publicZone(), out
		for _, m := range in[:n] {
			if b := z.answerDatagram(m.Buffers[0][:m.N]); b != nil {
				s.count.public.Add(1)
				answers = append(answers, ipv4.Message{Buffers: [][]byte{b}, OOB: asSource(m.OOB[:m.NN]), Addr: m.Addr})
			}
		}
		for len(answers) > 0 {
			sent, _ := c.WriteBatch(answers, 0)
			answers = answers[max(sent, 1):] // skip a message that fails
		}
		if rate.busy(n, time.Now()) && n < batchSize {
			time.Sleep(busyPause)
		}
	}
}

// meter detects a high query rate.
type meter struct {
	began   time.Time // start of the current window
	queries int       // in the current window
	many    bool      // the previous window was busy
}

func (m *meter) busy(queries int, now time.Time) bool {
	m.queries += queries
	if age := now.Sub(m.began); age >= busyWindow {
		*m = meter{began: now, many: time.Duration(m.queries/busyQueries) >= age/busyWindow}
	}
	return m.many
}

// asSource turns a received control message into one that sends from the received destination address. It may return nil.
func asSource(control []byte) []byte {
	var v4 ipv4.ControlMessage
	var v6 ipv6.ControlMessage
	if v6.Parse(control) == nil && v6.Dst != nil {
		if v4.Dst = v6.Dst.To4(); v4.Dst == nil {
			return (&ipv6.ControlMessage{Src: v6.Dst}).Marshal()
		}
	} else if v4.Parse(control) != nil {
		return nil
	}
	return (&ipv4.ControlMessage{Src: v4.Dst}).Marshal()
}
