package mesh_test

import (
	"net"
	"net/netip"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/mesh"
	"gatemesh/mesh/meshtest"
)

// filteredNetwork shows each datagram to filter before it is sent. An error fails the write.
type filteredNetwork struct {
	mesh.Network
	filter func(size int, to netip.Addr) error
}

type filteredPackets struct {
	net.PacketConn
	filter func(size int, to netip.Addr) error
}

func (n filteredNetwork) ListenPacket(addr string) (net.PacketConn, error) {
	c, err := n.Network.ListenPacket(addr)
	return filteredPackets{c, n.filter}, err
}

func (c filteredPackets) WriteTo(b []byte, to net.Addr) (int, error) {
	if err := c.filter(len(b), to.(*net.UDPAddr).AddrPort().Addr()); err != nil {
		return 0, &net.OpError{Op: "write", Net: "udp", Err: err}
	}
	return c.PacketConn.WriteTo(b, to)
}

func filtered(filter func(size int, to netip.Addr) error) func(*mesh.Config) {
	return func(c *mesh.Config) { c.Network = filteredNetwork{c.Network, filter} }
}

// A gateway that starts later knows of a dead member only what gossip says.
func TestGossipGivesUpAMemberWithoutARoute(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		var gone atomic.Bool
		noRoute := filtered(func(_ int, to netip.Addr) error {
			if gone.Load() && to == meshtest.Addr(2) {
				return syscall.ENETUNREACH
			}
			return nil
		})
		a, b, c := startThree(t, n, noRoute)
		gone.Store(true)
		b.kill()
		time.Sleep(30 * time.Second)
		d := start(t, n, "g4", 4, noRoute)
		d.mesh.Connect(addrs(a))
		within(t, 5*time.Second, "meshed", func() bool { return meshed(a, c, d) })
		if d.sees(b).Status == mesh.Alive {
			t.Error("the dead member is alive in gossip")
		}
		closeAll(a, c, d)
	})
}

func TestGossipFitsTheSmallestIPv6Path(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var tooLong atomic.Int64
		g := startCluster(t, meshtest.NewNetwork(1), 8, filtered(func(size int, _ netip.Addr) error {
			const ipv6Header, udpHeader, minMTU = 40, 8, 1280
			if ipv6Header+udpHeader+size > minMTU {
				tooLong.Store(int64(size))
			}
			return nil
		}))
		within(t, 5*time.Second, "meshed", func() bool { return meshed(g...) })
		closeAll(g...)
		if size := tooLong.Load(); size != 0 {
			t.Errorf("gossip has sent a datagram of %d bytes, which does not fit the smallest IPv6 MTU", size)
		}
	})
}
