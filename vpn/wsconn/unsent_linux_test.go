package wsconn

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"gatemesh/internal/testenv"

	"golang.org/x/sys/unix"
)

// If the other end does not read, datagrams must wait in the queue and not in the kernel.
func TestKernelHoldsLittleUnsentData(t *testing.T) {
	for _, sender := range []string{"client", "server"} {
		t.Run(sender, func(t *testing.T) {
			c := connectTLS(t)[sender]
			if c.tcp == nil {
				t.Fatal("the TCP connection was not found")
			}
			q := NewQueue()
			ended := make(chan error)
			ctx, cancel := context.WithCancel(t.Context())
			go func() { ended <- c.Run(ctx, q, func([][]byte) {}) }()
			defer func() { cancel(); <-ended }()
			const size = 1400
			// Send one datagram at a time, until one stays in the queue for 50 pauses because the kernel has no room.
			for waited := 0; waited < 50 || unsentBytes(t, c.tcp) < maxUnsent/2; {
				if q.empty() {
					q.Send([][]byte{make([]byte, size)})
					waited = 0
				}
				time.Sleep(100 * time.Microsecond)
				waited++
				if unsent := unsentBytes(t, c.tcp); unsent > maxUnsent+size {
					t.Fatalf("the kernel holds %d unsent bytes, want at most %d", unsent, maxUnsent+size)
				}
			}
		})
	}
}

func (q *Queue) empty() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return len(q.messages) == 0
}

// connectTLS returns both ends of a WebSocket over TLS.
func connectTLS(t *testing.T) map[string]*Conn {
	accepted := make(chan net.Conn, 1)
	opened := make(chan *Conn, 1)
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		c, _ := Accept(w, r, <-accepted) // the client fails, too
		opened <- c
	}))
	server.Config.ConnContext = func(ctx context.Context, c net.Conn) context.Context {
		accepted <- c
		return ctx
	}
	server.StartTLS()
	t.Cleanup(server.Close)
	address := server.Listener.Addr().String()
	c, err := tls.Dial("tcp", address, &tls.Config{InsecureSkipVerify: true})
	if err != nil {
		t.Fatal(err)
	}
	client, err := Upgrade(t.Context(), c, address)
	if err != nil {
		t.Fatal(err)
	}
	ends := map[string]*Conn{"client": client, "server": <-opened}
	for _, c := range ends {
		t.Cleanup(func() { _ = c.socket.CloseNow() })
	}
	return ends
}

func unsentBytes(t *testing.T, c *net.TCPConn) (n int) {
	raw, err := c.SyscallConn()
	if err == nil {
		_ = raw.Control(func(fd uintptr) { n, err = unix.IoctlGetInt(int(fd), unix.SIOCOUTQNSD) })
	}
	if errors.Is(err, unix.ENOTTY) {
		testenv.Missing(t, "this test needs the ioctl SIOCOUTQNSD: %v", err)
	}
	if err != nil {
		t.Fatal(err)
	}
	return n
}
