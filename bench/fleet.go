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
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.zx2c4.com/wireguard/replay"
	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/checksum"
	"gvisor.dev/gvisor/pkg/tcpip/header"

	"gatemesh/internal/fault"
	"gatemesh/internal/loop"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/vpn/loadgen"
)

// A ping's payload is its sequence number and send time, followed by zeros.
const (
	pingData = header.IPv4MinimumSize + header.ICMPv4MinimumSize
	pingHead = pingData + 16
)

// fleet holds the devices of a run. Its times are offsets from origin, and are never 0.
type fleet struct {
	origin   time.Time
	sockets  []*net.UDPConn
	devices  []*fleetDevice
	endpoint netip.AddrPort // the cluster's endpoint in the devices' configurations
	target   netip.Addr     // address that the devices ping
	// deliver gets the received packets that are no ping replies, and must not retain them; nil drops them
	deliver func(packet []byte)

	served      atomic.Int64 // number of devices that have had a reply
	untilServed histogram    // time from a device's first initiation to its first reply
	serving     timeline

	// A device is protected once it is served and has completed a handshake with each of its backup gateways.
	withBackups    int          // number of devices that have backup gateways
	unprotected    atomic.Int64 // number of served devices that wait for a backup gateway
	untilProtected histogram    // time from a device's first initiation
	protecting     timeline

	handshakes  atomic.Int64 // completed handshakes, with all peers
	handshaking timeline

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
	*loadgen.Device
	id         string
	address    netip.Addr
	sent       atomic.Uint64
	hasBackups bool

	mu      sync.Mutex    // guards the fields below
	seen    replay.Filter // sequence numbers of the answered pings
	awaited []int         // indices of the backup peers that have not connected yet
	record
}

// record holds the timestamps of one device. 0 means not yet.
type record struct {
	initiated time.Duration
	served    time.Duration
	protected time.Duration
	heard     time.Duration // time of the last reply
	answered  time.Duration // send time of the latest answered ping
	gap       time.Duration // longest time without a reply while pings are counted
}

func (d *fleetDevice) read() record {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.record
}

func (f *fleet) now() time.Duration { return max(1, time.Since(f.origin)) }

// resetGaps forgets the devices' gaps, before another outage is measured.
func (f *fleet) resetGaps() {
	for _, d := range f.devices {
		d.mu.Lock()
		d.gap = 0
		d.mu.Unlock()
	}
}

// open opens a socket for each device.
func (f *fleet) open(n int, loopback bool) error {
	var local *net.UDPAddr
	if loopback {
		local = &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)}
	}
	for range n {
		s, err := net.ListenUDP("udp", local)
		if err != nil {
			return fault.Hintf("use fewer devices, or run on several machines",
				"%s need a UDP port each, but this machine could open only %d: %w",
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
func (f *fleet) configure(ctx context.Context, files []file, target netip.Addr, members []api.Gateway) error {
	endpoints := map[string]netip.AddrPort{}
	for _, file := range files {
		for _, p := range peersOf(file.FileContents) {
			if _, known := endpoints[p.Endpoint]; known {
				continue
			}
			at, err := net.ResolveUDPAddr("udp", p.Endpoint)
			if err != nil {
				return fault.Hintf(
					"--endpoint and --no-backup-gateways change the gateway addresses in the devices' configurations",
					"find a gateway: %w", err)
			}
			endpoints[p.Endpoint] = netip.AddrPortFrom(at.AddrPort().Addr().Unmap(), at.AddrPort().Port())
		}
	}
	f.endpoint = endpoints[files[0].Endpoint]
	f.target = target
	f.devices = make([]*fleetDevice, len(files))
	for i, file := range files {
		awaited := liveBackups(file.Backups, members)
		f.devices[i] = &fleetDevice{id: file.Device.ID, awaited: awaited, hasBackups: len(awaited) > 0}
		if len(awaited) > 0 {
			f.withBackups++
		}
	}
	return inParallel(ctx, len(files), func(i int) error {
		return f.addClient(f.devices[i], f.sockets[i], files[i], endpoints)
	})
}

// liveBackups returns the indices, in the order of peersOf, of the backup peers whose gateways are alive. A file may
// also name a dead gateway, for which a run must not wait.
func liveBackups(backups []api.BackupGateway, members []api.Gateway) (peers []int) {
	for i, b := range backups {
		if slices.ContainsFunc(members, func(g api.Gateway) bool { return g.Name == b.Name && g.State == api.Alive }) {
			peers = append(peers, 1+i)
		}
	}
	return peers
}

// peersOf returns the cluster's peer, followed by the backup peers.
func peersOf(e api.FileContents) []api.BackupGateway {
	return append([]api.BackupGateway{{PublicKey: e.PublicKey, Endpoint: e.Endpoint}}, e.Backups...)
}

// addClient gives d its address and its WireGuard client.
func (f *fleet) addClient(
	d *fleetDevice, socket loadgen.Conn, file file, endpoints map[string]netip.AddrPort,
) (err error) {
	for _, text := range file.Device.Addresses {
		if a, _ := netip.ParseAddr(text); a.Is4() {
			d.address = a
		}
	}
	if !d.address.IsValid() {
		return errors.New("the gateway assigned no IPv4 address to a device")
	}
	cfg := loadgen.Config{
		Key:       file.key,
		Keepalive: time.Duration(file.Keepalive) * time.Second,
		Receive:   func(packet []byte) { f.receive(d, packet) },
		Handshake: func(peer int) { f.onHandshake(d, peer) },
	}
	if file.PresharedKey != "" {
		if cfg.PresharedKey, err = parseKey(file.PresharedKey); err != nil {
			return err
		}
	}
	for _, p := range peersOf(file.FileContents) {
		key, err := parseKey(p.PublicKey)
		if err != nil {
			return err
		}
		cfg.Peers = append(cfg.Peers, loadgen.Peer{Key: key, Endpoint: endpoints[p.Endpoint]})
	}
	if d.Device, err = loadgen.New(socket, cfg); err != nil {
		return fmt.Errorf("a device's configuration: %w", err)
	}
	return nil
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
	number := d.sent.Add(1)
	ip := header.IPv4(packet)
	icmp := header.ICMPv4(packet[header.IPv4MinimumSize:pingHead])
	ip.Encode(&header.IPv4Fields{
		TotalLength: uint16(len(packet)),
		TTL:         64,
		Protocol:    uint8(header.ICMPv4ProtocolNumber),
		Flags:       header.IPv4FlagDontFragment,
		SrcAddr:     tcpip.AddrFrom4(d.address.As4()),
		DstAddr:     tcpip.AddrFrom4(f.target.As4()),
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

// receive counts a packet if it is the first reply to one of the device's pings. See also fleet.deliver.
func (f *fleet) receive(d *fleetDevice, packet []byte) {
	if len(packet) < pingHead || packet[0] != 0x45 ||
		header.IPv4(packet).TransportProtocol() != header.ICMPv4ProtocolNumber ||
		header.ICMPv4(packet[header.IPv4MinimumSize:]).Type() != header.ICMPv4EchoReply {
		if f.deliver != nil {
			f.deliver(packet)
		}
		return
	}
	now := f.now()
	number := binary.BigEndian.Uint64(packet[pingData:])
	sent := time.Duration(binary.BigEndian.Uint64(packet[pingData+8:]))
	d.mu.Lock()
	defer d.mu.Unlock()
	plausible := number != 0 && number <= d.sent.Load() && sent > 0 && sent <= now
	if !plausible || !d.seen.ValidateCounter(number, math.MaxUint64) {
		return
	}
	if d.served == 0 {
		d.served = now
		f.untilServed.add(now - d.initiated)
		f.serving.add(now)
		if len(d.awaited) > 0 {
			f.unprotected.Add(1)
		} else if d.hasBackups {
			f.markProtected(d, now)
		}
		f.served.Add(1)
	}
	if p := f.pings.Load(); p != nil && sent >= p.from {
		d.gap = max(d.gap, now-max(d.heard, p.from))
		p.roundTrips.add(now - sent)
		p.answers.add(now)
		p.answered.Add(1)
	}
	d.heard = now
	d.answered = max(d.answered, sent)
}

// onHandshake counts a handshake that the device has completed with the peer of the given index.
func (f *fleet) onHandshake(d *fleetDevice, peer int) {
	now := f.now()
	f.handshakes.Add(1)
	f.handshaking.add(now)
	d.mu.Lock()
	defer d.mu.Unlock()
	i := slices.Index(d.awaited, peer)
	if i < 0 {
		return
	}
	d.awaited = slices.Delete(d.awaited, i, i+1)
	if len(d.awaited) == 0 && d.served > 0 {
		f.markProtected(d, now)
		f.unprotected.Add(-1)
	}
}

// markProtected records when a device became protected. The caller holds d.mu.
func (f *fleet) markProtected(d *fleetDevice, now time.Duration) {
	d.protected = now
	f.untilProtected.add(now - d.initiated)
	f.protecting.add(now)
}

// initiations returns how many handshake initiations the devices have received from gateways.
func (f *fleet) initiations() (n int) {
	for _, d := range f.devices {
		n += d.Initiations()
	}
	return n
}

// filterDevices returns the devices whose record satisfies test.
func filterDevices(devices []*fleetDevice, test func(record) bool) []*fleetDevice {
	return slices.DeleteFunc(slices.Clone(devices), func(d *fleetDevice) bool { return !test(d.read()) })
}

const (
	// life is the time after which a run's devices expire, in case the run is killed before it removes them. It exceeds
	// the 14 days within which a device is listed as expiring soon. The long lifetime is safe, because the devices'
	// private keys are lost when the run exits.
	life = 15 * 24 * time.Hour

	perBatch = 1000
	removers = 32
	retryGap = 200 * time.Millisecond
)

// retryFor is how long cleanup is retried without progress; the cluster may be restarting. Tests shorten it.
var retryFor = 10 * time.Second

var errListed = errors.New("the cluster still lists them")

// file is a device's configuration and key pair.
type file struct {
	api.FileContents
	key loadgen.KeyPair
}

// enrol adds the run's devices, and returns when all gateways know them.
func (r *run) enrol(ctx context.Context) (files []file, err error) {
	var added atomic.Int64
	r.Progress.show(func() string { return fmt.Sprintf("adding devices: %d of %d", added.Load(), r.Devices) })
	all := api.DeviceBatch{File: r.File, Details: api.Details{
		Tags:    []string{api.BenchmarkTag},
		Note:    new("added by `gatemesh bench`"),
		Expires: new(time.Now().Add(life).UTC().Format(time.RFC3339)),
	}}
	keys := make([]loadgen.KeyPair, r.Devices)
	if err := inParallel(ctx, len(keys), func(i int) error { keys[i] = loadgen.NewKeyPair(); return nil }); err != nil {
		return nil, err
	}
	for i, k := range keys {
		all.Devices = append(all.Devices, api.BatchDevice{
			Where:     count(r.Devices, "device"),
			Name:      fmt.Sprintf("%s-%d", r.name, i+1),
			PublicKey: base64.StdEncoding.EncodeToString(k.Public[:]),
		})
	}
	if r.cluster.own == nil {
		if _, err := r.plan(ctx, all); err != nil { // detects a pool that is too small before anything is added
			return nil, err
		}
		r.Progress.say("this run is called %s; if it is killed, remove its devices with: %s", r.name, r.cleanCommand())
	}
	for some := range slices.Chunk(all.Devices, perBatch) {
		plan, err := r.add(ctx, api.DeviceBatch{Devices: some, Details: all.Details, File: all.File})
		if err != nil {
			return nil, err
		}
		for i := range some {
			files = append(files, file{plan.FileContents(i), keys[len(files)]})
		}
		added.Store(int64(len(files)))
	}
	// best effort, as operators may not query this; keeps gateways from refusing a first handshake
	_ = r.api.awaitCopies(ctx)
	return files, ctx.Err()
}

// plan validates a batch of devices at the first gateway. The devices' configurations therefore name that gateway, as
// they do with `gatemesh device add`.
func (r *run) plan(ctx context.Context, b api.DeviceBatch) (plan api.DevicePlan, err error) {
	err = r.api.askAt(ctx, 0, time.Minute, func(ctx context.Context, s *rpc.Client) (err error) {
		plan, err = api.PlanDevices.Call(ctx, s, "", b)
		return err
	})
	if err == nil && (len(plan.Batch.Devices) != len(b.Devices) || len(plan.Backups) != len(b.Devices)) {
		err = fmt.Errorf("the gateway has planned %d devices instead of %d", len(plan.Batch.Devices), len(b.Devices))
	}
	return plan, err
}

// add adds a batch of devices. Cancelling ctx does not abort a request in flight, since the gateway might keep adding
// devices after the cleanup has listed them.
func (r *run) add(ctx context.Context, b api.DeviceBatch) (api.DevicePlan, error) {
	plan, err := r.plan(ctx, b)
	if err != nil {
		return plan, err
	}
	for _, d := range b.Devices {
		r.ids = append(r.ids, d.PublicKey)
	}
	err = r.api.askAt(context.WithoutCancel(ctx), 0, time.Minute, func(ctx context.Context, s *rpc.Client) error {
		return api.AddDevices.Do(ctx, s, "", plan.Batch)
	})
	r.unsure = err != nil && refusal(err) == ""
	return plan, err
}

func (r *run) cleanCommand() string { return r.Command + " bench clean " + r.name }

// cleanUp removes the devices that the run has or may have added. It identifies them by their keys, which are unique to
// the run.
func (r *run) cleanUp(ctx context.Context) error {
	if r.cluster.own != nil || len(r.ids) == 0 {
		return nil
	}
	ours := map[string]bool{}
	for _, id := range r.ids {
		ours[id] = true
	}
	removed, err := r.remove(ctx, func(d api.Device) bool { return ours[d.ID] })
	switch {
	case err != nil:
		return fault.Hintf("remove them with `"+r.cleanCommand()+"`", "%w", err)
	case r.unsure || (r.cluster.current.Load() != 0 && removed < len(r.ids)):
		return fault.Hintf("when the gateway is back, remove the devices with `"+r.cleanCommand()+"`",
			"gateway %s stopped responding, and may have devices of this run that the other gateways do not know",
			r.cluster.servers[0].gateway)
	}
	r.Progress.say("removed %s", count(removed, "device"))
	return nil
}

// IsRun reports whether name is a valid name for a run.
func IsRun(name string) bool { return regexp.MustCompile(`^bench-[a-z2-7]{6}$`).MatchString(name) }

// Clean removes the devices that a run has left behind, identified by name and tag, and returns their number.
func Clean(ctx context.Context, c *Cluster, name string, progress *Progress) (int, error) {
	defer progress.show(nil)
	r := &run{Config: Config{Progress: progress}, name: name, cluster: c, api: c.newCaller()}
	defer r.api.close()
	return r.remove(ctx, func(d api.Device) bool {
		return strings.HasPrefix(d.Name, name+"-") && api.IsBenchmarkDevice(d.Name, d.Tags)
	})
}

// remove first removes the devices in r.ids. It then lists the run's devices and removes those that satisfy match,
// until none is left. The repetition is needed because a gateway may die before it has replicated a removal.
func (r *run) remove(ctx context.Context, match func(api.Device) bool) (int, error) {
	var removed atomic.Int64
	r.Progress.show(func() string { return fmt.Sprintf("removing devices: %d so far", removed.Load()) })
	ids := r.ids
	most := len(r.ids)
	var advanced time.Time
	for fewest, done := math.MaxInt, -1; ; {
		failure := r.cluster.removeEach(ctx, ids, &removed)
		if failure == nil && len(ids) > 0 {
			// the operator role may not query this; if the gateway has died, the next request goes to another gateway
			_ = r.api.awaitCopies(ctx)
		}
		listed, err := r.api.devices(ctx, r.name)
		if err == nil {
			ids = nil
			for _, d := range listed {
				if match(d) {
					ids = append(ids, d.ID)
				}
			}
			if len(ids) == 0 {
				return int(removed.Load()), nil
			}
			if len(ids) < fewest {
				fewest = len(ids)
				advanced = time.Now()
			}
		}
		// A removal that was lost is repeated, so the count of removals can exceed the number of devices. Cap the
		// count, so that repeated removals do not count as progress forever.
		most = max(most, len(ids))
		if n := min(int(removed.Load()), most); n > done {
			done = n
			advanced = time.Now()
		}
		if failure == nil {
			failure = err
		}
		if denied(failure) || time.Since(advanced) > retryFor || loop.Sleep(ctx, retryGap) != nil {
			if failure == nil {
				failure = ctx.Err()
			}
			if failure == nil {
				failure = errListed
			}
			left := count(len(ids), "device")
			return int(removed.Load()), fmt.Errorf("up to %s of %s could not be removed: %w", left, r.name, failure)
		}
	}
}

// removeEach removes devices concurrently. It stops at the first failure, since further requests would most likely time
// out too.
func (c *Cluster) removeEach(ctx context.Context, ids []string, removed *atomic.Int64) error {
	var next atomic.Int64
	var failed atomic.Bool
	var g errgroup.Group
	for range min(removers, len(ids)) {
		g.Go(func() error {
			caller := c.newCaller()
			defer caller.close()
			for i := int(next.Add(1)) - 1; i < len(ids) && !failed.Load(); i = int(next.Add(1)) - 1 {
				err := caller.ask(ctx, slowAnswer, func(ctx context.Context, s *rpc.Client) error {
					return api.RemoveDevice.Do(ctx, s, ids[i], nil)
				})
				if err == nil {
					removed.Add(1)
				} else if refusal(err) != fault.NotFound {
					failed.Store(true)
					return err
				}
			}
			return nil
		})
	}
	return g.Wait()
}
