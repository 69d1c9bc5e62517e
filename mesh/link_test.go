package mesh

import (
	"bytes"
	"log/slog"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

func TestEchoOvertakesNoQueuedFrame(t *testing.T) {
	l := &link{out: make(chan []byte, 1)}
	nextEcho := func() uint64 {
		_, body, err := readFrame(bytes.NewReader(l.stampHeartbeat(heartbeat{Seq: 1})), controlLimit)
		if err != nil {
			t.Fatal(err)
		}
		var b heartbeat
		if err := decode(body, &b); err != nil {
			t.Fatal(err)
		}
		return b.Echo
	}
	l.out <- encode(kindCall, message{Kind: "transfer"})
	l.onHeartbeat(heartbeat{Seq: 7}, time.Now())
	if echo := nextEcho(); echo != 0 {
		t.Errorf("echo %d ahead of a queued call, want none", echo)
	}
	<-l.out
	if echo := nextEcho(); echo != 7 {
		t.Errorf("echo %d after the call, want 7", echo)
	}
}

// slowConn is a connection whose Close waits until released is closed.
type slowConn struct {
	net.Conn
	closing  *atomic.Int32
	released <-chan struct{}
}

func (c slowConn) Close() error {
	c.closing.Add(1)
	<-c.released
	return nil
}

func TestSlowLinkDelaysNoOtherClose(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := &Mesh{log: slog.New(slog.DiscardHandler)}
		var closing atomic.Int32
		released := make(chan struct{})
		links := make([]*link, 3)
		for i := range links {
			conn := slowConn{closing: &closing, released: released}
			links[i] = &link{mesh: m, control: &wire{raw: conn}, done: make(chan struct{})}
		}
		var returned atomic.Bool
		go func() {
			closeLinks(links, errStalled)
			returned.Store(true)
		}()
		synctest.Wait()
		if n := int(closing.Load()); n != len(links) {
			t.Errorf("%d of %d links are being closed", n, len(links))
		}
		if returned.Load() {
			t.Error("closeLinks has returned before the links are closed")
		}
		close(released)
	})
}
