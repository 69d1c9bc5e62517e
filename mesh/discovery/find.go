// Package discovery finds the gateways of a cluster on the LAN by multicast DNS. If several gateways start with the same cluster
// key and there is no cluster yet, it elects one gateway to create the cluster.
//
// Each gateway announces a beacon that is authenticated with the cluster key. Beacons can be
// replayed, so a found address proves nothing: package mesh authenticates the gateway there.
package discovery

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"net/netip"
	"slices"
	"time"

	"gatemesh/mesh"
	"gatemesh/node/loop"
)

const (
	beaconInterval  = 250 * time.Millisecond // of candidates and new members
	collectMember   = 200 * time.Millisecond // wait for further members after the first has answered
	maxFound        = 32
	memberBeacons   = 12 // sent by a new member
	founderBeacons  = 4  // sent by a founder just before it creates the cluster
	founderInterval = 25 * time.Millisecond
)

// Config configures Find, Announce and Listen.
type Config struct {
	Key        ed25519.PrivateKey // this gateway's private key
	ClusterKey [32]byte           // only gateways with the same key find each other
	Cluster    [16]byte           // for members: the ID of their cluster
	Created    time.Time          // for members: when the cluster was created
	Port       uint16             // on which this gateway's mesh listens or will listen
	LAN        LAN                // nil means the zero MDNS
	Log        *slog.Logger       // nil means slog.Default
}

// LAN provides multicast. [MDNS] is the real implementation; package meshtest has an in-memory one.
type LAN interface {
	// Open starts multicast for a gateway that listens on port. name must be unique on the LAN.
	Open(name string, port uint16, log *slog.Logger) (Conn, error)
}

// Conn is an open LAN. One goroutine may call Announce and one Receive.
type Conn interface {
	// Announce replaces the beacon of this gateway, at most 64 bytes. The beacon is sent now, and later in response to queries.
	// Announce does not block.
	Announce(beacon []byte) error
	// Receive returns the next beacon of another gateway and that gateway's listen address. It returns an error when ctx ends or
	// the Conn is closed. The first call starts querying for beacons. Beacons may be duplicated, lost or forged.
	Receive(ctx context.Context) (beacon []byte, from netip.AddrPort, err error)
	Close() error
}

// Find returns the addresses of members of the cluster on the LAN.
//
// If there are no members, Find elects one of the gateways that search with the same key. At the winner, Find returns nil and no
// error, after at least two seconds, and the caller must create the cluster. At the other gateways, Find returns when the new
// member announces itself; if it never does, the election is repeated.
//
// The result is not authenticated: the addresses may be wrong, and members may refuse.
func Find(ctx context.Context, cfg Config) ([]netip.AddrPort, error) {
	f, err := cfg.open()
	if err != nil {
		return nil, err
	}
	defer f.conn.Close()
	ctx, cancel := context.WithCancel(ctx)
	seen := make(chan receivedBeacon, 64)
	ended := make(chan struct{})
	go f.listen(ctx, seen, ended)
	defer func() { cancel(); f.conn.Close(); <-ended }()
	return f.elect(ctx, seen)
}

// Announce announces this gateway as a member until ctx ends, and returns nil then.
func Announce(ctx context.Context, cfg Config) error {
	f, err := cfg.open()
	if err != nil {
		return err
	}
	defer f.conn.Close()
	return f.repeat(ctx, roleMember, beaconInterval, memberBeacons)
}

// repeat announces role r n times, because packets get lost, and then answers requests until ctx
// ends.
func (f *finder) repeat(ctx context.Context, r role, every time.Duration, n int) error {
	tick := time.Tick(every)
	for range n {
		if err := f.announce(r); err != nil {
			return err
		}
		if !loop.Wait(ctx, nil, tick) {
			return nil
		}
	}
	<-ctx.Done()
	return nil
}

// finder is the state of one call of Find, Announce or Listen.
type finder struct {
	conn  Conn
	key   []byte
	port  uint16
	id    mesh.GatewayID
	boot  uint64
	count uint32
	log   *slog.Logger
	// for members, see Config
	cluster [16]byte
	created time.Time
}

type receivedBeacon struct {
	beacon beacon
	from   netip.AddrPort
}

func (cfg Config) open() (*finder, error) {
	if cfg.LAN == nil {
		cfg.LAN = MDNS{}
	}
	if cfg.Log == nil {
		cfg.Log = slog.Default()
	}
	if len(cfg.Key) != ed25519.PrivateKeySize {
		return nil, errors.New("key is not an Ed25519 private key")
	}
	self := mesh.IDOf(cfg.Key.Public().(ed25519.PublicKey))
	var boot [8]byte
	if _, err := rand.Read(boot[:]); err != nil {
		return nil, fmt.Errorf("generate process number: %w", err)
	}
	// unique even if several gateways run on this host, or one calls Find twice
	name := fmt.Sprintf("%s-%x", self, boot[:4])
	conn, err := cfg.LAN.Open(name, cfg.Port, cfg.Log)
	if err != nil {
		return nil, fmt.Errorf("open multicast: %w", err)
	}
	return &finder{
		conn: conn, key: beaconKey(cfg.ClusterKey), port: cfg.Port,
		id: self, boot: binary.BigEndian.Uint64(boot[:]), log: cfg.Log,
		cluster: cfg.Cluster, created: cfg.Created,
	}, nil
}

// announce announces role r with a new count.
func (f *finder) announce(r role) error {
	f.count++
	h := beacon{role: r, id: f.id, boot: f.boot, count: f.count}
	if r == roleMember {
		h.cluster, h.created = [8]byte(f.cluster[:8]), uint32(min(max(f.created.Unix(), 0), math.MaxUint32))
	}
	if err := f.conn.Announce(h.seal(f.key, f.port)); err != nil {
		return fmt.Errorf("announce on the LAN: %w", err)
	}
	return nil
}

// listen sends the beacons of other gateways with our key to seen, until ctx ends or the LAN fails.
func (f *finder) listen(ctx context.Context, seen chan<- receivedBeacon, ended chan<- struct{}) {
	defer close(ended)
	for {
		b, from, err := f.conn.Receive(ctx)
		if err != nil {
			if ctx.Err() == nil {
				f.log.Warn("multicast DNS stopped working", "err", err)
			}
			return
		}
		h, err := openBeacon(f.key, b, from.Port())
		if err != nil || h.id == f.id {
			continue // another cluster key, forged, or our own
		}
		select {
		case seen <- receivedBeacon{h, from}:
		default:
		}
	}
}

// elect waits until a member is found or this gateway must create the cluster.
func (f *finder) elect(ctx context.Context, seen <-chan receivedBeacon) ([]netip.AddrPort, error) {
	began := time.Now()
	e := election{self: f.id}
	as := roleCandidate
	if err := f.announce(as); err != nil {
		return nil, err
	}
	tick := time.NewTicker(beaconInterval / 2)
	defer tick.Stop()
	var found []netip.AddrPort
	var enough <-chan time.Time // set when the first member is found
	for odd := true; ; odd = !odd {
		select {
		case s := <-seen:
			odd = !odd // only ticks count
			if s.beacon.role != roleMember {
				e.observe(s.beacon, time.Since(began))
			} else if len(found) < maxFound && !slices.Contains(found, s.from) {
				found = append(found, s.from)
				if enough == nil {
					enough = time.After(collectMember)
				}
			}
			continue
		case <-enough:
			return found, nil
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-tick.C:
		}
		if enough != nil {
			continue
		}
		was := as
		var begin bool
		if as, begin = e.decide(time.Since(began)); begin {
			// Repeat the founder beacon, so that no other gateway creates a cluster before this gateway is a member.
			last, cancel := context.WithTimeout(ctx, founderBeacons*founderInterval)
			defer cancel()
			return nil, f.repeat(last, as, founderInterval, founderBeacons)
		}
		if odd || as != was {
			if err := f.announce(as); err != nil {
				return nil, err
			}
		}
	}
}
