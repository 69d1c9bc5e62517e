package vpntest

import (
	"context"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"golang.zx2c4.com/wireguard/device"
)

// wireguard-go accepts the MACs of the forger's initiations, so a flood reaches the expensive part of a handshake.
func TestForgedMACs(t *testing.T) {
	_, public := NewKey()
	f := NewForger(public, nil)
	var checker device.CookieChecker
	checker.Init(public)
	source := []byte("source")
	m := f.Next([16]byte{})
	if !checker.CheckMAC1(m) {
		t.Fatal("wireguard-go refuses mac1")
	}
	if checker.CheckMAC2(m, source) {
		t.Fatal("wireguard-go accepts mac2 without a cookie")
	}
	reply, err := checker.CreateReply(m, 1, source)
	if err != nil {
		t.Fatal(err)
	}
	b := append([]byte{3, 0, 0, 0, 1, 0, 0, 0}, append(reply.Nonce[:], reply.Cookie[:]...)...)
	cookie, ok := f.Cookie(b, m)
	if !ok {
		t.Fatal("Cookie cannot open the reply of wireguard-go")
	}
	if !checker.CheckMAC2(f.Next(cookie), source) {
		t.Error("wireguard-go refuses mac2")
	}
}

// floodTarget returns a socket on loopback that never answers, and a flood that is aimed at the socket.
func floodTarget(t *testing.T) (*net.UDPConn, Flood) {
	t.Helper()
	target, err := net.ListenUDP("udp4", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { target.Close() })
	_, public := NewKey()
	return target, Flood{Target: target.LocalAddr().(*net.UDPAddr).AddrPort(), Gateway: public, Rate: 5000, Ports: 3}
}

// TestFloodKeepsItsRate runs only the sender: a goroutine that reads a real socket would stop the fake clock.
func TestFloodKeepsItsRate(t *testing.T) {
	_, f := floodTarget(t)
	var c floodCounters
	sockets, err := f.open(&c)
	if err != nil {
		t.Fatal(err)
	}
	for _, s := range sockets {
		defer s.conn.Close()
	}
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond+floodTick/2)
		defer cancel()
		f.send(ctx, sockets)
	})
	if sent, failed := c.sent.Load(), c.failed.Load(); sent != 1000 || failed != 0 {
		t.Errorf("%d initiations sent and %d failed in 200 ms, want 1000 and 0", sent, failed)
	}
}

func TestFloodEndsWithItsContext(t *testing.T) {
	target, f := floodTarget(t)
	ctx, cancel := context.WithCancel(t.Context())
	go func() {
		defer cancel()
		target.SetReadDeadline(time.Now().Add(time.Minute))
		target.Read(make([]byte, 1))
	}()
	got, err := f.Run(ctx)
	if err != nil {
		t.Fatal(err)
	}
	if want := (FloodStats{Sent: got.Sent, Took: got.Took}); got.Sent == 0 || got != want {
		t.Errorf("Run = %+v, want some initiations sent, and no failures or replies", got)
	}
}
