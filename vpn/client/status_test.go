package client

import (
	"context"
	"net"
	"testing"

	"golang.org/x/sync/errgroup"
)

// writeOnly is a listener whose connections fail the test if they are read.
type writeOnly struct {
	net.Listener
	t *testing.T
}

type writeOnlyConn struct {
	net.Conn
	t *testing.T
}

func (l writeOnly) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	return writeOnlyConn{c, l.t}, err
}

func (c writeOnlyConn) Read([]byte) (int, error) {
	c.t.Error("the public socket reads a request")
	return 0, net.ErrClosed
}

func TestPublicStatusTakesNoRequest(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	var server errgroup.Group
	t.Cleanup(func() { _ = server.Wait() })
	server.Go(func() error {
		PublishStatus(t.Context(), writeOnly{l, t}, func(context.Context) Status { return Status{State: LoginRequired} })
		return nil
	})
	c, err := net.Dial("tcp", l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	if status, err := ReceiveStatus(t.Context(), c); status.State != LoginRequired {
		t.Errorf("ReceiveStatus = %+v, %v; want the state %q", status, err, LoginRequired)
	}
}
