package netstack

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net"
	"net/netip"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"gvisor.dev/gvisor/pkg/tcpip/header"
	"pgregory.net/rapid"

	"gatemesh/internal/testenv/seeded"
	"gatemesh/vpn/packet"
	"gatemesh/vpn/packet/packettest"
	"gatemesh/vpn/tun"
	"gatemesh/vpn/tun/tuntest"
)

// However the stack's buffers divide a super-packet, the result is the packets that would have been sent one by one.
func TestSplitPieces(t *testing.T) {
	flags := []byte{0, packettest.PSH, packettest.PSH | packettest.FIN, packettest.CWR, packettest.ECE, byte(header.TCPFlagRst)}
	seeded.Check(t, func(t *rapid.T) {
		whole := packettest.Shape{
			Protocol:   packet.ProtocolTCP,
			TTL:        64,
			IPv6:       rapid.Bool().Draw(t, "IPv6"),
			ID:         0xfffe, // about to wrap around, like Seq
			Seq:        1<<32 - 1000,
			TCPOptions: rapid.ByteRange(0, 1).Draw(t, "options"),
			Payload:    rapid.IntRange(0, 5000).Draw(t, "payload"),
			Flags:      packettest.ACK | rapid.SampledFrom(flags).Draw(t, "flags"),
		}
		pkt := whole.Build()
		mss := rapid.SampledFrom([]int{8, 535, 1200, 1341}).Draw(t, "mss")
		headers := len(pkt) - whole.Payload
		ip := packet.IPv4Header
		if whole.IPv6 {
			ip = packet.IPv6Header
		}
		var pieces [][]byte
		for rest := pkt; len(rest) > 0; {
			n := rapid.IntRange(1, len(rest)).Draw(t, "piece")
			pieces = append(pieces, rest[:n])
			rest = rest[n:]
		}

		var s packet.Splitter
		s.BeginTCP(pieces, len(pkt), make([]byte, headers), ip, mss)
		for done := 0; done == 0 || done < whole.Payload; done += mss {
			part := whole
			part.Payload = min(mss, whole.Payload-done)
			part.Seq += uint32(done)
			part.ID += uint16(done / mss)
			if done > 0 {
				part.Flags &^= packettest.CWR
			}
			if done+mss < whole.Payload {
				part.Flags &^= packettest.PSH | packettest.FIN
			}
			want := part.Build()
			copy(want[headers:], pkt[headers+done:])
			got := make([]byte, s.Size())
			s.Next(got)
			if !bytes.Equal(got, withChecksums(want)) {
				t.Fatalf("packet at %d:\n%x\nwant\n%x", done, got, withChecksums(want))
			}
		}
		if s.Size() != 0 {
			t.Fatalf("after the last packet, Size() = %d, want 0", s.Size())
		}
	})
}

// The stack sends super-packets, and the device gets packets that fit its MSS and have correct checksums.
func TestUserspaceSegments(t *testing.T) {
	for _, c := range []struct {
		to  netip.AddrPort
		mtu int
	}{{server4, 577}, {server4, 1420}, {server4, 9000}, {server6, 1280}, {server6, 1419}} {
		t.Run(fmt.Sprint(c.to.Addr(), " ", c.mtu), func(t *testing.T) {
			u, host := pipedUserspace(t)
			var packets atomic.Uint64
			d := tuntest.NewDevice(t, u, c.mtu, func(toDevice bool, p []byte) {
				if !toDevice {
					return
				}
				packets.Add(1)
				if limit := min(c.mtu, tun.DefaultMTU); len(p) > limit {
					t.Errorf("the device gets a packet of %d bytes, want at most %d", len(p), limit)
					host.Close()
				}
				if want := withChecksums(p); !bytes.Equal(p, want) {
					t.Errorf("the device gets a wrong checksum in %.60x, want %.60x", p, want)
					host.Close()
				}
			}, device4, device6)
			defer d.Stop()
			defer u.Close()
			device, err := d.Dial(c.to)
			if err != nil {
				t.Fatal(err)
			}
			data := tuntest.RandomBytes(300_001)
			go func() {
				defer host.Close()
				for rest, n := data, 1; len(rest) > 0; n = 3*n + 2 {
					n = min(n, len(rest))
					host.Write(rest[:n])
					rest = rest[n:]
				}
			}()
			device.SetDeadline(time.Now().Add(5 * time.Minute))
			if got, err := io.ReadAll(device); err != nil || !bytes.Equal(got, data) {
				t.Errorf("read %d bytes, %v; want the %d sent", len(got), err, len(data))
			}
			if sent := u.stack.Stats().TCP.SegmentsSent.Value(); sent >= packets.Load() {
				t.Errorf("the stack has built %d packets, want fewer than the %d that the device got", sent, packets.Load())
			}
		})
	}
}

// pipedUserspace returns a Stack for one connection, and the server's end of that connection.
func pipedUserspace(t *testing.T) (*Stack, net.Conn) {
	local, remote := net.Pipe()
	u, err := New(Config{Dial: func(context.Context, string, string) (net.Conn, error) { return local, nil }})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { u.Close() })
	remote.SetDeadline(time.Now().Add(5 * time.Minute))
	return u, remote
}

// scriptedDevice is one connection of a device whose segments the test builds.
type scriptedDevice struct {
	u    *Stack
	host net.Conn
	next packettest.Shape
}

// connectScripted makes the handshake of a device whose packets arrive with the given TTL.
func connectScripted(t *testing.T, ipv6 bool, ttl byte) *scriptedDevice {
	d := &scriptedDevice{next: packettest.Shape{
		Protocol:      packet.ProtocolTCP,
		IPv6:          ipv6,
		TTL:           ttl,
		AddressOffset: 7,
		Flags:         byte(header.TCPFlagSyn),
		Window:        1 << 15,
	}}
	d.u, d.host = pipedUserspace(t)
	d.u.Write([][]byte{d.next.Build()}, 0)
	bufs, sizes := [][]byte{make([]byte, tun.DefaultMTU)}, []int{0}
	if _, err := d.u.Read(bufs, sizes, 0); err != nil {
		t.Fatal(err)
	}
	synAck := bufs[0][sizes[0]-payloadSize(bufs[0]) : sizes[0]]
	d.next.Seq = 1
	d.next.Ack = header.TCP(synAck).SequenceNumber() + 1
	d.next.Flags = packettest.ACK
	d.u.Write([][]byte{d.next.Build()}, 0)
	return d
}

// segments returns the next segments with these payload sizes, and their data.
func (d *scriptedDevice) segments(sizes ...int) (packets [][]byte, data []byte) {
	for _, n := range sizes {
		d.next.Payload = n
		d.next.ID++
		p := d.next.Build()
		packets = append(packets, p)
		data = append(data, p[len(p)-n:]...)
		d.next.Seq += uint32(n)
	}
	return packets, data
}

// write returns how many valid TCP segments the stack has got from the packets.
func (d *scriptedDevice) write(packets ...[]byte) uint64 {
	valid := d.u.stack.Stats().TCP.ValidSegmentsReceived
	before := valid.Value()
	d.u.Write(packets, 0)
	return valid.Value() - before
}

// expect checks the data that the server reads next.
func (d *scriptedDevice) expect(t *testing.T, want []byte) {
	t.Helper()
	got := make([]byte, len(want))
	if _, err := io.ReadFull(d.host, got); err != nil || !bytes.Equal(got, want) {
		t.Fatalf("the server has not got the %d bytes that were sent: %v", len(want), err)
	}
}

// Consecutive segments of one Write reach the stack as one super-packet, and the server gets the same data.
func TestUserspaceMerges(t *testing.T) {
	for family, ipv6 := range map[string]bool{"IPv4": false, "IPv6": true} {
		t.Run(family, func(t *testing.T) {
			d := connectScripted(t, ipv6, 64)
			for _, c := range []struct {
				name   string
				sizes  []int
				supers uint64
			}{
				{"one segment", []int{1}, 1},
				{"a short last segment", []int{1341, 1341, 1341, 7}, 1},
				{"a shorter and a longer segment in between", []int{535, 535, 3, 535, 1200}, 3},
				{"too many segments for one super-packet", slices.Repeat([]int{9}, 100), 2},
			} {
				packets, data := d.segments(c.sizes...)
				first := bytes.Clone(packets[0])
				if got := d.write(packets...); got != c.supers {
					t.Errorf("%s: the stack got %d packets, want %d", c.name, got, c.supers)
				}
				if !bytes.Equal(first, packets[0]) {
					t.Errorf("%s: Write has modified the first packet", c.name)
				}
				d.expect(t, data)
			}

			packets, data := d.segments(101, 101, 101, 101, 101)
			if got := d.write(packets[3], packets[4], packets[0], packets[1], packets[1], packets[2]); got != 3 {
				t.Errorf("reordered and repeated segments became %d packets, want 3", got)
			}
			d.expect(t, data)

			// The FIN of the last segment is not lost.
			packets, data = d.segments(101, 101)
			d.next.Flags |= packettest.FIN
			last, end := d.segments(101)
			d.write(append(packets, last...)...)
			data = append(data, end...)
			if got, err := io.ReadAll(d.host); err != nil || !bytes.Equal(got, data) {
				t.Errorf("the server has read %d bytes, %v; want the %d sent and EOF", len(got), err, len(data))
			}
		})
	}
}

// Only the data segments that a device has created itself are exempt from the checksum.
func TestUserspaceChecksums(t *testing.T) {
	damaged := func(p []byte, at int) []byte {
		p = bytes.Clone(p)
		p[at] ^= 1
		return p
	}
	const inPayload, inIPv4Checksum = 400, 10 // offsets
	for family, ipv6 := range map[string]bool{"IPv4": false, "IPv6": true} {
		t.Run(family, func(t *testing.T) {
			routed := connectScripted(t, ipv6, 63) // one hop behind the device
			packets, data := routed.segments(501, 501, 501)
			if got := routed.write(packets[0], damaged(packets[1], inPayload), packets[2]); got != 2 {
				t.Errorf("the stack got %d of three routed segments, want the 2 undamaged", got)
			}
			routed.write(packets[1])
			routed.expect(t, data)

			own := connectScripted(t, ipv6, 64)
			packets, _ = own.segments(0, 501)
			if ack := packets[0]; own.write(damaged(ack, len(ack)-5)) != 0 {
				t.Error("a damaged ACK was accepted")
			}
			if !ipv6 && own.write(damaged(packets[1], inIPv4Checksum)) != 0 {
				t.Error("a damaged IPv4 header was accepted")
			}
			if own.write(damaged(packets[1], inPayload)) != 1 {
				t.Error("a device's own segment with a wrong checksum was dropped, want it accepted unchecked")
			}
		})
	}
}

func payloadSize(ip []byte) int {
	if header.IPVersion(ip) == 4 {
		return int(header.IPv4(ip).PayloadLength())
	}
	return int(header.IPv6(ip).PayloadLength())
}
