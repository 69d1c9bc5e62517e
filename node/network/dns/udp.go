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

	// Waking up costs more than answering. So while many queries come, they gather for a moment.
	busyWindow  = 10 * time.Millisecond
	busyQueries = 30 // in that window
	busyPause   = 4 * time.Millisecond
)

// udpConn is a socket of the operating system.
type udpConn interface {
	net.PacketConn
	SetReadBuffer(bytes int) error
}

// serveUDP answers until ctx ends, and closes the socket then. Other errors of reading are about one datagram.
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
			_, _ = c.WriteTo(answer, from) // a source that cannot be answered is forged, or asks again
		}
	}
}

// serveBatches answers many queries at once, each from the address that was asked.
func (s *Server) serveBatches(ctx context.Context, u udpConn) {
	_ = u.SetReadBuffer(socketBuffer) // the system's limit will do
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
			answers = answers[max(sent, 1):] // one that fails is left out
		}
		if rate.busy(n, time.Now()) && n < batchSize {
			time.Sleep(busyPause)
		}
	}
}

// meter tells whether many queries come.
type meter struct {
	began   time.Time // of this window
	queries int       // in it
	many    bool      // came in the last one
}

func (m *meter) busy(queries int, now time.Time) bool {
	m.queries += queries
	if age := now.Sub(m.began); age >= busyWindow {
		*m = meter{began: now, many: time.Duration(m.queries/busyQueries) >= age/busyWindow}
	}
	return m.many
}

// asSource returns the control message that sends from the destination in a received one; nil for none.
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
