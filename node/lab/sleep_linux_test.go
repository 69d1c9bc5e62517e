//go:build lab

package lab_test

import (
	"io"
	"net"
	"net/netip"
	"syscall"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// TestLabSleep stops the clients of laptops until their sessions have ended. Their masqueraded connections must go on.
func TestLabSleep(t *testing.T) {
	if !labtest.Full() {
		t.Skip("it sleeps for ten minutes; use -lab.full")
	}
	lab := newLab(t)
	gws := threeGateways(t, lab)
	server := lab.Host("server")
	clients := addClients(t, lab, gws[0], 6)
	conns := make([]net.Conn, len(clients))
	for i, c := range clients {
		connect(t, lab, []*labtest.Client{c})
		conn, err := c.Dial(netip.AddrPortFrom(server.LAN, labtest.EchoPort), recoverLimit)
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		_ = conn.(*net.TCPConn).SetKeepAlive(false) // a laptop that sleeps sends none
		conns[i] = conn
	}
	var last []netip.AddrPort
	for _, c := range clients {
		last = append(last, c.Endpoint())
		c.Process.Signal(syscall.SIGSTOP)
	}
	lab.Observe(10 * time.Minute)
	for _, i := range []int{5, 0, 3, 1, 4, 2} { // not in the order in which they connected
		clients[i].Process.Signal(syscall.SIGCONT)
		_ = conns[i].SetDeadline(time.Now().Add(recoverLimit))
		_, err := conns[i].Write([]byte("x"))
		if err == nil {
			_, err = io.ReadFull(conns[i], make([]byte, 1))
		}
		lab.Must(err == nil, "%s keeps its connection (was at %v, is at %v): %v", clients[i].Name, last[i], clients[i].Endpoint(), err)
	}
}
