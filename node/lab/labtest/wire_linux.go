package labtest

import (
	"encoding/binary"
	"net"
	"net/netip"
	"slices"

	"golang.org/x/net/ipv4"
	"golang.org/x/sys/unix"
)

// RecordAll records the IPv4 TCP and UDP packets from or to a port, on the node's interface to the given network. It
// runs until the test ends.
func (n *Node) RecordAll(network int, port uint16) *Recording {
	n.lab.tb.Helper()
	return n.Record(network, func(packet []byte) bool {
		header := int(packet[0]&15) * 4
		if p := packet[9]; (p != unix.IPPROTO_TCP && p != unix.IPPROTO_UDP) || len(packet) < header+8 {
			return false
		}
		return binary.BigEndian.Uint16(packet[header:]) == port || binary.BigEndian.Uint16(packet[header+2:]) == port
	})
}

// Streams returns the data that each TCP connection sent to the given port, in the order in which the connections were
// opened. A connection whose SYN was not recorded is omitted. If a segment is missing, the connection's data ends
// before that segment.
func (r *Recording) Streams(port uint16) (all [][]byte) {
	type key struct {
		from netip.Addr
		port uint16
	}
	type stream struct {
		next uint32
		data []byte
	}
	streams := map[key]*stream{}
	var order []*stream
	for _, p := range r.Packets() {
		header := int(p[0]&15) * 4
		tcp := p[header:min(len(p), int(binary.BigEndian.Uint16(p[2:])))]
		if p[9] != unix.IPPROTO_TCP || len(tcp) < 20 || binary.BigEndian.Uint16(tcp[2:]) != port {
			continue
		}
		const syn = 2
		k := key{netip.AddrFrom4([4]byte(p[12:])), binary.BigEndian.Uint16(tcp)}
		seq := binary.BigEndian.Uint32(tcp[4:])
		data := tcp[min(len(tcp), int(tcp[12]>>4)*4):]
		if tcp[13]&syn != 0 {
			streams[k] = &stream{next: seq + 1}
			order = append(order, streams[k])
			continue
		}
		if s := streams[k]; s != nil && seq == s.next {
			s.data = append(s.data, data...)
			s.next = seq + uint32(len(data))
		}
	}
	for _, s := range order {
		all = append(all, slices.Clone(s.data))
	}
	return all
}

// ListenSilently listens on a TCP port of the node until the test ends. It never sends data to the clients that
// connect.
func (n *Node) ListenSilently(port uint16) {
	n.lab.tb.Helper()
	l, err := n.Listen(netip.AddrPortFrom(netip.IPv4Unspecified(), port))
	if err != nil {
		n.lab.tb.Fatalf("listen at %s: %v", n.Name, err)
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		var held []net.Conn
		for {
			c, err := l.Accept()
			if err != nil {
				break
			}
			held = append(held, c)
		}
		for _, c := range held {
			c.Close()
		}
	}()
	n.lab.tb.Cleanup(func() {
		l.Close()
		<-done
	})
}

// Multicast sends datagrams to a multicast group on the LAN. The source port is the group's port, which must be free on
// the node.
func (n *Node) Multicast(group netip.AddrPort, messages [][]byte) {
	n.lab.tb.Helper()
	err := n.inside(func() error {
		conn, err := net.ListenUDP("udp4", &net.UDPAddr{IP: n.LAN.AsSlice(), Port: int(group.Port())})
		if err != nil {
			return err
		}
		defer conn.Close()
		lan, err := net.InterfaceByName(lanName)
		if err == nil {
			err = ipv4.NewPacketConn(conn).SetMulticastInterface(lan)
		}
		for _, m := range messages {
			if err == nil {
				_, err = conn.WriteToUDPAddrPort(m, group)
			}
		}
		return err
	})
	if err != nil {
		n.lab.tb.Errorf("multicast from %s: %v", n.Name, err)
	}
}
