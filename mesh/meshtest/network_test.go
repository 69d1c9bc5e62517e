package meshtest

import (
	"context"
	"errors"
	"io"
	"net"
	"net/netip"
	"os"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/nettest"
)

// connectedPair returns both ends of a connection over n.
func connectedPair(n *Network) (dialer, acceptor net.Conn, err error) {
	a, b := n.Host(Addr(1)), n.Host(Addr(2))
	l, err := b.Listen(":7946")
	if err != nil {
		return nil, nil, err
	}
	defer l.Close()
	c, err := a.Dial(context.Background(), netip.AddrPortFrom(Addr(2), 7946))
	if err != nil {
		return nil, nil, err
	}
	d, err := l.Accept()
	return c, d, err
}

// Connections must behave as package net specifies.
func TestConnConforms(t *testing.T) {
	nettest.TestConn(t, func() (net.Conn, net.Conn, func(), error) {
		n := NewNetwork(1)
		n.Latency(0, 0)
		c, d, err := connectedPair(n)
		return c, d, func() { c.Close(); d.Close() }, err
	})
}

func TestStreamKeepsItsBytesThroughACut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := NewNetwork(1)
		n.Latency(10*time.Millisecond, 0)
		at := time.Now()
		c, d, err := connectedPair(n)
		if err != nil {
			t.Fatal(err)
		}
		if time.Since(at) != 20*time.Millisecond {
			t.Errorf("Dial() took %v, want one round trip of 20 ms", time.Since(at))
		}
		b := make([]byte, 10)
		_, _ = c.Write([]byte("one"))
		if k, err := d.Read(b); err != nil || string(b[:k]) != "one" {
			t.Errorf("Read() = %q, %v, want %q", b[:k], err, "one")
		}
		if took := time.Since(at); took != 30*time.Millisecond {
			t.Errorf("the first bytes arrive %v after the dial began, want 30 ms", took)
		}

		n.Cut([]netip.Addr{Addr(1)}, []netip.Addr{Addr(2)})
		_, _ = c.Write([]byte("two"))
		_ = d.SetReadDeadline(time.Now().Add(time.Minute))
		if _, err := d.Read(b); !errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("Read() during the cut = %v, want a timeout", err)
		}
		_ = d.SetReadDeadline(time.Time{})
		n.Heal([]netip.Addr{Addr(1)}, []netip.Addr{Addr(2)})
		if k, err := d.Read(b); err != nil || string(b[:k]) != "two" {
			t.Errorf("Read() after the cut = %q, %v, want %q", b[:k], err, "two")
		}
		_, _ = c.Write([]byte("last"))
		c.Close()
		if all, err := io.ReadAll(d); err != nil || string(all) != "last" {
			t.Errorf("ReadAll() after the writer has closed = %q, %v, want %q", all, err, "last")
		}
		d.Close()
	})
}

func TestKillAndVanish(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := NewNetwork(1)
		c, d, err := connectedPair(n)
		if err != nil {
			t.Fatal(err)
		}
		b := make([]byte, 1)
		n.Kill(Addr(2))
		if _, err := c.Read(b); !errors.Is(err, syscall.ECONNRESET) {
			t.Errorf("Read() from a killed host = %v, want ECONNRESET", err)
		}
		if _, err := d.Read(b); !errors.Is(err, net.ErrClosed) {
			t.Errorf("Read() on the killed host = %v, want net.ErrClosed", err)
		}
		c.Close()

		if c, d, err = connectedPair(n); err != nil {
			t.Fatal(err)
		}
		h := n.hosts[Addr(1)]
		if _, err := h.Dial(t.Context(), netip.AddrPortFrom(Addr(2), 1)); !errors.Is(err, syscall.ECONNREFUSED) {
			t.Errorf("Dial(a closed port) = %v, want ECONNREFUSED", err)
		}
		n.Vanish(Addr(2))
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if _, err := h.Dial(ctx, netip.AddrPortFrom(Addr(2), 1)); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("Dial(a vanished host) = %v, want the context's deadline", err)
		}
		if k, err := c.Write(make([]byte, window)); k != window || err != nil {
			t.Errorf("Write(a whole window) = %d, %v, want %d, nil", k, err, window)
		}
		_ = c.SetWriteDeadline(time.Now().Add(time.Second))
		if _, err := c.Write(b); !errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("Write() beyond the window = %v, want a timeout", err)
		}
		c.Close()
		d.Close()
	})
}

func TestDatagrams(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := NewNetwork(1)
		a, err := n.Host(Addr(1)).ListenPacket(":1")
		if err != nil {
			t.Fatal(err)
		}
		b, err := n.Host(Addr(2)).ListenPacket(":2")
		if err != nil {
			t.Fatal(err)
		}
		to := net.UDPAddrFromAddrPort(netip.AddrPortFrom(Addr(2), 2))
		// count sends 1,000 datagrams before it reads any, and returns how many have arrived.
		count := func() (k int) {
			for range 1000 {
				_, _ = a.WriteTo([]byte("x"), to)
				time.Sleep(time.Millisecond)
			}
			buf := make([]byte, 10)
			for {
				_ = b.SetReadDeadline(time.Now().Add(time.Second))
				if _, from, err := b.ReadFrom(buf); errors.Is(err, os.ErrDeadlineExceeded) {
					return k
				} else if err != nil || from.String() != "10.0.0.1:1" {
					t.Fatalf("ReadFrom() = %v, %v, want the sender 10.0.0.1:1", from, err)
				}
				k++
			}
		}
		if k := count(); k != 256 {
			t.Errorf("%d datagrams arrive, want the 256 that fit the queue", k)
		}
		n.Loss(0.9)
		if k := count(); k < 50 || k > 200 {
			t.Errorf("%d datagrams arrive with 90 %% loss, want 50 to 200", k)
		}
		n.Loss(0)
		n.CutOneWay([]netip.Addr{Addr(1)}, []netip.Addr{Addr(2)})
		if k := count(); k != 0 {
			t.Errorf("%d datagrams arrive through a cut, want 0", k)
		}
		a.Close()
		b.Close()
		if _, _, err := b.ReadFrom(nil); !errors.Is(err, net.ErrClosed) {
			t.Errorf("ReadFrom() after Close = %v, want net.ErrClosed", err)
		}
	})
}
