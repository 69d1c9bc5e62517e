package mesh

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"net"
	"net/netip"
	"slices"
	"testing"
	"testing/iotest"
	"time"
)

// streamHeader returns what follows the label header in a stream, up to the first byte of the payload.
func streamHeader(kind byte, size uint32, version byte) []byte {
	return append(binary.BigEndian.AppendUint32([]byte{kind}, size), version)
}

// cannedConn is a connection that reads from r.
type cannedConn struct {
	net.Conn
	r io.Reader
}

func (c cannedConn) Read(b []byte) (int, error) { return c.r.Read(b) }

// sending returns a connection that delivers b, a byte at a time, followed by more bytes.
func sending(b []byte) net.Conn {
	return cannedConn{r: iotest.OneByteReader(bytes.NewReader(slices.Concat(b, []byte("more"))))}
}

// cannedNetwork answers every dial with reply.
type cannedNetwork struct {
	Network
	reply []byte
}

func (n cannedNetwork) Dial(context.Context, netip.AddrPort) (net.Conn, error) {
	return sending(n.reply), nil
}

func TestTransportChecksStreams(t *testing.T) {
	for name, tt := range map[string]struct {
		kind    byte
		size    uint32
		version byte
		want    error
	}{
		"small":           {encryptedMessage, 50, encryptionVersion, nil},
		"largest":         {encryptedMessage, gossipStreamLimit, encryptionVersion, nil},
		"too long":        {encryptedMessage, gossipStreamLimit + 1, encryptionVersion, errGossipHeader},
		"too short":       {encryptedMessage, 10, encryptionVersion, errGossipHeader},
		"unknown kind":    {99, 50, encryptionVersion, errGossipHeader},
		"unknown version": {encryptedMessage, 50, 99, errGossipHeader},
	} {
		check := func(side string, c net.Conn, sent []byte) {
			if tt.want != nil {
				sent = nil
			}
			if got, err := io.ReadAll(c); !errors.Is(err, tt.want) || !bytes.Equal(got, sent) {
				t.Errorf("%s, %s: read %d bytes, %v; want %d bytes, %v", name, side, len(got), err, len(sent), tt.want)
			}
		}
		message := append(streamHeader(tt.kind, tt.size, tt.version), make([]byte, tt.size-1)...)
		tr := newTransport(&port{network: cannedNetwork{reply: message}}, netip.AddrPort{}, "ours", nil)
		c, err := tr.DialTimeout("192.0.2.1:7946", time.Second)
		if err != nil {
			t.Fatal(err)
		}
		check("dialed", c, message)

		message = slices.Concat(tr.label, message)
		tr.takeStream(&unauthenticatedConn{Conn: sending(message), limiter: &connLimiter{}})
		check("accepted", <-tr.StreamCh(), message)
	}
}

func TestTransportChecksDatagrams(t *testing.T) {
	const ours, other = "\xf4\x04ours", "\xf4\x04else"
	for name, tt := range map[string]struct {
		header string
		zeros  int
		want   int
	}{
		"valid":           {ours + "\x01", 50, 1},
		"another cluster": {other + "\x01", 50, 0},
		"only a label":    {ours, 0, 0},
		"too short":       {ours + "\x01", 10, 0},
		"too long":        {ours + "\x01", maxPacket, 0},
		"unknown version": {ours + "\x63", 50, 0},
	} {
		tr := newTransport(nil, netip.AddrPort{}, "ours", func(netip.AddrPort) {})
		tr.takeDatagram(append([]byte(tt.header), make([]byte, tt.zeros)...), &net.UDPAddr{})
		if got := len(tr.PacketCh()); got != tt.want {
			t.Errorf("%s: memberlist got %d datagrams, want %d", name, got, tt.want)
		}
	}
}

func TestValidGossipPayloadIsExact(t *testing.T) {
	for first := range 256 {
		for size := range int64(100) {
			if got, want := validGossipPayload(byte(first), size), first == 1 && size >= 30; got != want {
				t.Fatalf("validGossipPayload(%d, %d) = %t, want %t", first, size, got, want)
			}
		}
	}
}

func TestGossipStreamOfAnotherClusterIsRefused(t *testing.T) {
	stream := append([]byte("else"), streamHeader(encryptedMessage, 50, encryptionVersion)...)
	if _, err := openGossipMessage(bytes.NewReader(stream), []byte("ours")); !errors.Is(err, errGossipHeader) {
		t.Errorf("openGossipMessage(another label) = %v, want errGossipHeader", err)
	}
}
