package bench

import (
	"context"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.zx2c4.com/wireguard/replay"
	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/checksum"
	"gvisor.dev/gvisor/pkg/tcpip/header"

	"gatemesh/node/api"
	"gatemesh/vpn/client"
)

// A ping's payload is its sequence number and send time, followed by zeros.
const (
	pingData = header.IPv4MinimumSize + header.ICMPv4MinimumSize
	pingHead = pingData + 16
)

// fleet holds the devices of a run. Its times are offsets from epoch, and are never 0.
type fleet struct {
	epoch    time.Time
	sockets  []*net.UDPConn
	devices  []*fleetDevice
	endpoint netip.AddrPort // the cluster's endpoint in the devices' configurations
	target   netip.Addr     // address that the devices ping

	served      atomic.Int64 // number of devices that have had a reply
	untilServed histogram    // time from a device's first initiation to its first reply
	serving     timeline

	pings atomic.Pointer[pings] // counters of the current measurement; nil if there is none
}

// pings counts the pings sent since a start time, and their replies.
type pings struct {
	from           time.Duration
	sent, answered atomic.Int64
	roundTrips     histogram
	answers        timeline
}

// fleetDevice is a client with its ping statistics.
type fleetDevice struct {
	*client.Device
	id      string
	address netip.Addr
	sent    atomic.Uint64

	mu   sync.Mutex    // guards the fields below
	seen replay.Filter // sequence numbers of the answered pings
	record
}

// record holds the timestamps of one device. 0 means not yet.
type record struct {
	initiated time.Duration
	served    time.Duration
	heard     time.Duration // time of the last reply
	answered  time.Duration // send time of the latest answered ping
	gap       time.Duration // longest time without a reply while pings are counted
}

func (d *fleetDevice) read() record {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.record
}

func (f *fleet) now() time.Duration { return max(1, time.Since(f.epoch)) }

// open opens a socket for each device.
func (f *fleet) open(n int, loopback bool) error {
	var local *net.UDPAddr
	if loopback {
		local = &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)}
	}
	for range n {
		s, err := net.ListenUDP("udp", local)
		if err != nil {
			return api.Hintf("use fewer, or run on several machines", "%s need a UDP port each, but this machine gave only %d: %w",
				count(n, "device"), len(f.sockets), err)
		}
		_ = s.SetReadBuffer(1 << 20) // avoids loss during short stalls; the OS may grant less
		f.sockets = append(f.sockets, s)
	}
	return nil
}

func (f *fleet) close() {
	for _, s := range f.sockets {
		_ = s.Close() // its device may have closed it
	}
}

// configure creates a device from each socket and configuration.
func (f *fleet) configure(ctx context.Context, files []file, target netip.Addr) error {
	endpoints := map[string]netip.AddrPort{}
	for _, file := range files {
		for _, p := range peersOf(file.Enrolment) {
			if _, known := endpoints[p.Endpoint]; known {
				continue
			}
			at, err := net.ResolveUDPAddr("udp", p.Endpoint)
			if err != nil {
				return api.Hintf("--endpoint and --no-backup-gateways change what the devices' files name", "find a gateway: %w", err)
			}
			endpoints[p.Endpoint] = netip.AddrPortFrom(at.AddrPort().Addr().Unmap(), at.AddrPort().Port())
		}
	}
	f.endpoint, f.target, f.devices = endpoints[files[0].Endpoint], target, make([]*fleetDevice, len(files))
	return inParallel(ctx, len(files), func(i int) (err error) {
		f.devices[i], err = f.newDevice(f.sockets[i], files[i], endpoints)
		return err
	})
}

// peersOf returns the cluster's peer, followed by the backup peers.
func peersOf(e api.Enrolment) []api.BackupGateway {
	return append([]api.BackupGateway{{PublicKey: e.PublicKey, Endpoint: e.Endpoint}}, e.Backups...)
}

func (f *fleet) newDevice(socket client.Conn, file file, endpoints map[string]netip.AddrPort) (d *fleetDevice, err error) {
	d = &fleetDevice{id: file.Device.ID}
	for _, text := range file.Device.Addresses {
		if a, _ := netip.ParseAddr(text); a.Is4() {
			d.address = a
		}
	}
	if !d.address.IsValid() {
		return nil, errors.New("the gateway has given a device no IPv4 address")
	}
	cfg := client.Config{
		Key: file.key, Keepalive: time.Duration(file.Keepalive) * time.Second, Receive: func(packet []byte) { f.receive(d, packet) },
	}
	if file.PresharedKey != "" {
		if cfg.PresharedKey, err = parseKey(file.PresharedKey); err != nil {
			return nil, err
		}
	}
	for _, p := range peersOf(file.Enrolment) {
		key, err := parseKey(p.PublicKey)
		if err != nil {
			return nil, err
		}
		cfg.Peers = append(cfg.Peers, client.Peer{Key: key, Endpoint: endpoints[p.Endpoint]})
	}
	if d.Device, err = client.New(socket, cfg); err != nil {
		return nil, fmt.Errorf("a device's configuration: %w", err)
	}
	return d, nil
}

func parseKey(text string) ([32]byte, error) {
	b, err := base64.StdEncoding.DecodeString(text)
	if err != nil || len(b) != 32 {
		return [32]byte{}, errors.New("the gateway has given a device a malformed key")
	}
	return [32]byte(b), nil
}

// ping writes the device's next echo request into packet, which must be all zeros after pingHead.
func (f *fleet) ping(d *fleetDevice, packet []byte) []byte {
	clear(packet[:pingHead])
	ip, icmp, number := header.IPv4(packet), header.ICMPv4(packet[header.IPv4MinimumSize:pingHead]), d.sent.Add(1)
	ip.Encode(&header.IPv4Fields{
		TotalLength: uint16(len(packet)), TTL: 64, Protocol: uint8(header.ICMPv4ProtocolNumber), Flags: header.IPv4FlagDontFragment,
		SrcAddr: tcpip.AddrFrom4(d.address.As4()), DstAddr: tcpip.AddrFrom4(f.target.As4()),
	})
	ip.SetChecksum(^ip.CalculateChecksum())
	icmp.SetType(header.ICMPv4Echo)
	icmp.SetIdent(1)
	icmp.SetSequence(uint16(number))
	binary.BigEndian.PutUint64(packet[pingData:], number)
	binary.BigEndian.PutUint64(packet[pingData+8:], uint64(f.now()))
	icmp.SetChecksum(^checksum.Checksum(icmp, 0))
	return packet
}

// receive counts a packet if it is the first reply to one of the device's pings.
func (f *fleet) receive(d *fleetDevice, packet []byte) {
	if len(packet) < pingHead || packet[0] != 0x45 || header.IPv4(packet).TransportProtocol() != header.ICMPv4ProtocolNumber ||
		header.ICMPv4(packet[header.IPv4MinimumSize:]).Type() != header.ICMPv4EchoReply {
		return
	}
	now := f.now()
	number, sent := binary.BigEndian.Uint64(packet[pingData:]), time.Duration(binary.BigEndian.Uint64(packet[pingData+8:]))
	d.mu.Lock()
	defer d.mu.Unlock()
	if number == 0 || number > d.sent.Load() || sent <= 0 || sent > now || !d.seen.ValidateCounter(number, math.MaxUint64) {
		return
	}
	if d.served == 0 {
		d.served = now
		f.untilServed.add(now - d.initiated)
		f.serving.add(now)
		f.served.Add(1)
	}
	if p := f.pings.Load(); p != nil && sent >= p.from {
		d.gap = max(d.gap, now-max(d.heard, p.from))
		p.roundTrips.add(now - sent)
		p.answers.add(now)
		p.answered.Add(1)
	}
	d.heard, d.answered = now, max(d.answered, sent)
}

// filterDevices returns the devices whose record satisfies test.
func filterDevices(devices []*fleetDevice, test func(record) bool) []*fleetDevice {
	return slices.DeleteFunc(slices.Clone(devices), func(d *fleetDevice) bool { return !test(d.read()) })
}
