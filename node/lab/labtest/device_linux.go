package labtest

import (
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.zx2c4.com/wireguard/device"
	"golang.zx2c4.com/wireguard/tun"
)

// A Device is a wireguard-go client that runs inside the test process. Its socket is on a node, and its TUN device is
// in memory, so a lab can have hundreds of Devices. A Device generates its own pings, and counts the packets that come
// out of the tunnel.
type Device struct {
	*Node
	Config Config

	// Set these before Up.
	Delay     time.Duration // delay for every datagram that the device sends; adds to each round trip
	Connected bool          // connect the socket to the first peer's endpoint, so that it reaches no other address

	Started time.Time // when Up last opened its socket

	dev *device.Device
	tun *memory

	mu      sync.Mutex // guards the fields below
	pinger  *Pinger    // nil: none
	sources map[netip.Addr]int
}

// Device creates a node on the internet with a [Device] on it. The device sends nothing before [Device.Up].
func (l *Lab) Device(name string, conf Config) *Device {
	l.tb.Helper()
	return l.clientNode(name).Device(conf)
}

// Device creates a [Device] on the node. A node may have several.
func (n *Node) Device(conf Config) *Device {
	return &Device{Node: n, Config: conf, sources: make(map[netip.Addr]int)}
}

// Up starts the client. A client with a keepalive starts a handshake immediately. Up may be called from any goroutine.
func (d *Device) Up() error {
	d.tun = newMemory(d.arrived)
	socket := &bind{node: d.Node, delay: d.Delay}
	if d.Connected {
		socket.remote = netip.MustParseAddrPort(d.Config.Peers[0].Endpoint)
	}
	d.dev = device.NewDevice(d.tun, socket, &device.Logger{Verbosef: device.DiscardLogf, Errorf: device.DiscardLogf})
	text, err := d.Config.uapi()
	if err == nil {
		err = d.dev.IpcSet(text)
	}
	if err == nil {
		d.Started = time.Now()
		err = d.dev.Up()
	}
	if err != nil {
		d.dev.Close()
		return fmt.Errorf("%s: start device: %w", d.Name, err)
	}
	d.lab.tb.Cleanup(d.dev.Close)
	return nil
}

// Down shuts the client down, and discards its keys, sessions and socket. Up may be called again afterwards.
func (d *Device) Down() { d.dev.Close() }

// Sleep stops the client. It keeps its endpoints and loses its keys.
func (d *Device) Sleep() error { return d.dev.Down() }

// Wake ends Sleep.
func (d *Device) Wake() error { return d.dev.Up() }

// Roam gives the client another socket, at another port.
func (d *Device) Roam() error { return d.dev.IpcSet("listen_port=0\n") }

// Endpoint returns the client's current endpoint for its first peer, which is the cluster.
func (d *Device) Endpoint() netip.AddrPort {
	addr, _ := netip.ParseAddrPort(d.peerField("endpoint")) // zero: none
	return addr
}

// LastHandshake returns the time of the client's last handshake with the cluster, in whole seconds. It returns the Unix
// epoch if there was none.
func (d *Device) LastHandshake() time.Time {
	seconds, _ := strconv.ParseInt(d.peerField("last_handshake_time_sec"), 10, 64)
	return time.Unix(seconds, 0)
}

// Counted returns the bytes that the client has sent to the cluster and received from it, as `wg show` has them.
func (d *Device) Counted() (sent, received uint64) {
	sent, _ = strconv.ParseUint(d.peerField("tx_bytes"), 10, 64)
	received, _ = strconv.ParseUint(d.peerField("rx_bytes"), 10, 64)
	return sent, received
}

// peerField returns a value of the first peer, or "".
func (d *Device) peerField(name string) string {
	text, _ := d.dev.IpcGet()                                              // nothing if it is down
	key, _ := base64.StdEncoding.DecodeString(d.Config.Peers[0].PublicKey) // Up has checked it
	_, text, _ = strings.Cut(text, fmt.Sprintf("public_key=%x\n", key))
	text, _, _ = strings.Cut(text, "public_key=")
	_, text, _ = strings.Cut(text, name+"=")
	text, _, _ = strings.Cut(text, "\n")
	return text
}

// Received returns the number of packets that have come out of the tunnel with the given inner source address.
func (d *Device) Received(from netip.Addr) int {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.sources[from]
}

// Send puts an IP packet into the tunnel.
func (d *Device) Send(packet []byte) { d.tun.inject(packet) }

// Inner is the client's IPv4 address in the tunnel.
func (d *Device) Inner() netip.Addr {
	for _, p := range d.Config.Addresses {
		if p.Addr().Is4() {
			return p.Addr()
		}
	}
	return netip.Addr{}
}

// arrived is called for each packet that comes out of the tunnel. The packet is valid only during the call.
func (d *Device) arrived(packet []byte) {
	if len(packet) < 20 || packet[0]>>4 != 4 {
		return
	}
	now := time.Now()
	d.mu.Lock()
	d.sources[netip.AddrFrom4([4]byte(packet[12:]))]++
	p := d.pinger
	d.mu.Unlock()
	if p != nil {
		p.arrived(packet, now)
	}
}

// uapi returns the configuration in the format of WireGuard's cross-platform interface.
func (c Config) uapi() (string, error) {
	var b strings.Builder
	var failed error
	key := func(s string) string {
		k, err := base64.StdEncoding.DecodeString(s)
		if err == nil && len(k) != 32 {
			err = fmt.Errorf("key of %d bytes", len(k))
		}
		failed = errors.Join(failed, err)
		return hex.EncodeToString(k)
	}
	fmt.Fprintf(&b, "private_key=%s\nlisten_port=%d\nreplace_peers=true\n", key(c.PrivateKey), c.ListenPort)
	for _, p := range c.Peers {
		fmt.Fprintf(&b, "public_key=%s\n", key(p.PublicKey))
		if p.PresharedKey != "" {
			fmt.Fprintf(&b, "preshared_key=%s\n", key(p.PresharedKey))
		}
		if p.Endpoint != "" {
			fmt.Fprintf(&b, "endpoint=%s\n", p.Endpoint)
		}
		for _, a := range p.AllowedIPs {
			fmt.Fprintf(&b, "allowed_ip=%v\n", a)
		}
		b.WriteString("persistent_keepalive_interval=" + strconv.Itoa(p.Keepalive) + "\n")
	}
	return b.String(), failed
}

// memory is a TUN device in memory. It passes each packet that comes out of the tunnel to the function arrived.
type memory struct {
	arrived func(packet []byte)
	packets chan []byte
	events  chan tun.Event
	closed  chan struct{}
	close   sync.Once
}

var _ tun.Device = (*memory)(nil)

const memoryQueue = 128 // packets; more are dropped

func newMemory(arrived func([]byte)) *memory {
	return &memory{
		arrived: arrived,
		packets: make(chan []byte, memoryQueue),
		events:  make(chan tun.Event, 1),
		closed:  make(chan struct{}),
	}
}

// inject never blocks.
func (m *memory) inject(packet []byte) {
	select {
	case m.packets <- packet:
	default:
	}
}

// Read implements tun.Device.
func (m *memory) Read(bufs [][]byte, sizes []int, offset int) (int, error) {
	select {
	case packet := <-m.packets:
		sizes[0] = copy(bufs[0][offset:], packet)
		return 1, nil
	case <-m.closed:
		return 0, os.ErrClosed
	}
}

// Write implements tun.Device.
func (m *memory) Write(bufs [][]byte, offset int) (int, error) {
	for _, b := range bufs {
		m.arrived(b[offset:])
	}
	return len(bufs), nil
}

// Close implements tun.Device.
func (m *memory) Close() error {
	m.close.Do(func() {
		close(m.closed)
		close(m.events)
	})
	return nil
}

func (m *memory) File() *os.File           { return nil }
func (m *memory) MTU() (int, error)        { return 1420, nil }
func (m *memory) Name() (string, error)    { return "memory", nil }
func (m *memory) Events() <-chan tun.Event { return m.events }
func (m *memory) BatchSize() int           { return 1 }
