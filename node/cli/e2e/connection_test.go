package e2e

import (
	"errors"
	"io"
	"net"
	"os"
	"time"

	"github.com/rogpeppe/go-internal/testscript"
	"golang.org/x/net/proxy"
)

// tunnelledConnection has both ends of a script's TCP connection.
type tunnelledConnection struct{ device, server net.Conn }

// tcpCommand is the script command tcp. It needs the address that inNamespace adds.
//
//	tcp open PORT  connect to a new server, through the proxy of `gatemesh connect` at PORT
//	tcp works      check that data from the server arrives
//	tcp close      close the connection
//	tcp ended      check that the device has learned of the connection's end, without having sent anything
func tcpCommand(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) == 0 || (args[0] == "open") != (len(args) == 2) {
		ts.Fatalf("usage: tcp open PORT | works | close | ended")
	}
	c := ts.Value("tcp").(*tunnelledConnection)
	switch args[0] {
	case "open":
		c.open(ts, args[1])
	case "works":
		_, err := c.server.Write([]byte{1})
		ts.Check(errors.Join(err, c.receive()))
	case "close":
		ts.Check(errors.Join(c.device.Close(), c.server.Close()))
	case "ended":
		if err := c.receive(); err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
			ts.Fatalf("the connection is still open at the device: %v", err)
		}
	default:
		ts.Fatalf("unknown step %q", args[0])
	}
}

func (c *tunnelledConnection) open(ts *testscript.TestScript, port string) {
	l, err := net.Listen("tcp", "10.99.0.1:0")
	ts.Check(err)
	defer l.Close()
	socks, err := proxy.SOCKS5("tcp", "127.0.0.1:"+port, nil, nil)
	ts.Check(err)
	device, err := socks.Dial("tcp", l.Addr().String())
	ts.Check(err)
	server, err := l.Accept()
	ts.Check(err)
	ts.Defer(func() { device.Close(); server.Close() })
	c.device, c.server = device, server
}

// receive reads one byte at the device.
func (c *tunnelledConnection) receive() error {
	_ = c.device.SetReadDeadline(time.Now().Add(10 * time.Second)) // fails only if the read fails too
	_, err := io.ReadFull(c.device, make([]byte, 1))
	return err
}
