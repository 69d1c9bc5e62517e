// Package discovery finds the gateways of a cluster on the LAN by multicast DNS. If several gateways start with the
// same cluster key and there is no cluster yet, it elects one gateway to create the cluster.
//
// Each gateway announces a beacon that is authenticated with the cluster key. Beacons can be
// replayed, so a found address proves nothing: package mesh authenticates the gateway there.
//
// A gateway caches no records, so announcements take no memory, and each response carries all records of its sender.
// That is why the package uses a DNS parser and no mDNS library. It departs from RFC 6762: it answers at once, and
// ignores known answers and the QU bit. A reflector that splits responses loses beacons.
package discovery

import (
	"context"
	"crypto/ed25519"
	"crypto/hkdf"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"net"
	"net/netip"
	"slices"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
)

const (
	beaconInterval  = 250 * time.Millisecond // time between the beacons of a candidate or a new member
	collectMember   = 200 * time.Millisecond // how long to wait for more members after the first has answered
	maxFound        = 32
	memberBeacons   = 12 // number of beacons that a new member sends
	founderBeacons  = 4  // number of beacons that a founder sends just before it creates the cluster
	founderInterval = 25 * time.Millisecond
	// how long to wait for a member's unicast answer before asking for multicast answers
	unicastWait    = 250 * time.Millisecond
	multicastPause = time.Second // between queries for multicast answers (RFC 6762, section 5.2)
)

// Config configures Find, Announce and Listen.
type Config struct {
	Key        ed25519.PrivateKey // this gateway's private key
	ClusterKey [32]byte           // only gateways with the same key find each other
	Cluster    [16]byte           // for members: the ID of their cluster
	Created    time.Time          // for members: when the cluster was created
	Port       uint16             // the port on which this gateway's mesh listens or will listen
	Passive    bool               // for Find: only look for members, and take no part in the election
	LAN        LAN                // nil means the zero MDNS
	Log        *slog.Logger       // nil means slog.Default
}

// LAN provides multicast. [MDNS] is the real implementation; package meshtest has an in-memory one.
type LAN interface {
	// Open starts multicast for a gateway that listens on port. name must be unique on the LAN.
	Open(name string, port uint16, log *slog.Logger) (Conn, error)
}

// Conn is an open LAN. One goroutine may call Announce, and one Receive and Query.
type Conn interface {
	// Announce replaces the beacon of this gateway, at most 64 bytes. The beacon is sent now, and later in response to
	// queries. Announce does not block.
	Announce(beacon []byte) error
	// Receive returns the next beacon, possibly this gateway's own, and its sender's listen address. It returns an
	// error when ctx ends or the Conn is closed. The first call starts querying for beacons. Beacons may be duplicated,
	// lost or forged.
	Receive(ctx context.Context) (beacon []byte, from netip.AddrPort, err error)
	// Query asks all gateways once to send their beacons by multicast. The queries of Receive are answered by unicast.
	Query()
	Close() error
}

// Find returns the addresses of members of the cluster on the LAN.
//
// If there are no members, Find elects one of the gateways that search with the same key. At the winner, Find returns
// nil and no error, after at least two seconds, and the caller must create the cluster. At the other gateways, Find
// returns when the new member announces itself; if it never does, the election is repeated. With cfg.Passive, nil only
// means that no member was found.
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

// Announce announces this gateway as a member until ctx is done, and then returns nil.
func Announce(ctx context.Context, cfg Config) error {
	f, err := cfg.open()
	if err != nil {
		return err
	}
	defer f.conn.Close()
	return f.repeat(ctx, roleMember, beaconInterval, memberBeacons)
}

// repeat announces the role n times, because packets may be lost. It then answers queries until ctx is done.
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
	id    gateway.ID
	boot  uint64
	count uint32
	log   *slog.Logger

	passive   bool      // see Config
	nextQuery time.Time // see receive; zero once another member has been heard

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
	self := gateway.IDOf(cfg.Key.Public().(ed25519.PublicKey))
	var boot [8]byte
	if _, err := rand.Read(boot[:]); err != nil {
		return nil, fmt.Errorf("generate process number: %w", err)
	}
	// The name is unique even if several gateways run on this host, or a gateway calls Find twice.
	name := fmt.Sprintf("%s-%x", self, boot[:4])
	conn, err := cfg.LAN.Open(name, cfg.Port, cfg.Log)
	if err != nil {
		return nil, fmt.Errorf("open multicast: %w", err)
	}
	return &finder{
		conn:      conn,
		key:       beaconKey(cfg.ClusterKey),
		port:      cfg.Port,
		id:        self,
		boot:      binary.BigEndian.Uint64(boot[:]),
		log:       cfg.Log,
		passive:   cfg.Passive,
		nextQuery: time.Now().Add(unicastWait),
		cluster:   cfg.Cluster,
		created:   cfg.Created,
	}, nil
}

// announce announces role r with a new count.
func (f *finder) announce(r role) error {
	if f.passive {
		return nil
	}
	f.count++
	h := beacon{role: r, id: f.id, boot: f.boot, count: f.count}
	if r == roleMember {
		h.cluster = [8]byte(f.cluster[:8])
		h.created = uint32(min(max(f.created.Unix(), 0), math.MaxUint32))
	}
	if err := f.conn.Announce(h.seal(f.key, f.port)); err != nil {
		return fmt.Errorf("announce on the LAN: %w", err)
	}
	return nil
}

// receive is [Conn.Receive], and also asks for multicast answers until another member is heard. A host firewall such as
// ufw drops unicast answers, because they do not come from the address that the query went to. Multicast answers pass,
// but every host of the LAN has to process them.
func (f *finder) receive(ctx context.Context) ([]byte, netip.AddrPort, error) {
	for !f.nextQuery.IsZero() {
		wait, cancel := context.WithDeadline(ctx, f.nextQuery)
		b, from, err := f.conn.Receive(wait)
		cancel()
		if ctx.Err() == nil && errors.Is(err, context.DeadlineExceeded) {
			f.conn.Query()
			f.nextQuery = time.Now().Add(multicastPause)
			continue
		}
		if h, bad := openBeacon(f.key, b, from.Port()); bad == nil && h.role == roleMember && h.id != f.id {
			f.nextQuery = time.Time{}
		}
		return b, from, err
	}
	return f.conn.Receive(ctx)
}

// listen receives beacons and sends those of other gateways with our cluster key to the channel seen. It returns when
// ctx is done or the LAN fails.
func (f *finder) listen(ctx context.Context, seen chan<- receivedBeacon, ended chan<- struct{}) {
	defer close(ended)
	for {
		b, from, err := f.receive(ctx)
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
			odd = !odd // undo the loop's toggle, so that odd alternates only on ticks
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
		as, begin = e.decide(time.Since(began))
		if begin {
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

// Gateway is a gateway that announces itself on the LAN.
type Gateway struct {
	Addr   netip.AddrPort // where it listens
	ID     gateway.ID     // as claimed by the beacon; zero if the beacon is malformed
	Ours   bool           // the gateway has our cluster key; if false, the fields below are zero
	Member bool           // the gateway belongs to a cluster; if false, it is looking for a cluster

	// Members only: the first bytes of the cluster's ID, and when it was created.
	Cluster [8]byte
	Created time.Time
}

// maxSightings limits the result of Listen.
const maxSightings = 256

// Listen collects announcements for the given time and returns each gateway once, including this
// one.
func Listen(ctx context.Context, cfg Config, long time.Duration) ([]Gateway, error) {
	f, err := cfg.open()
	if err != nil {
		return nil, err
	}
	defer f.conn.Close()
	ctx, cancel := context.WithTimeout(ctx, long)
	defer cancel()
	seen := map[Gateway]struct{}{}
	var out []Gateway
	for len(out) < maxSightings {
		b, from, err := f.receive(ctx)
		if err != nil {
			break // the time is up
		}
		s := Gateway{Addr: from}
		if h, err := openBeacon(f.key, b, from.Port()); err == nil {
			s.Ours = true
			s.ID = h.id
			s.Member = h.role == roleMember
			if s.Member {
				s.Cluster = h.cluster
				s.Created = time.Unix(int64(h.created), 0)
			}
		} else if errors.Is(err, errForeignBeacon) {
			s.ID = beaconID(b)
		}
		if _, ok := seen[s]; !ok {
			seen[s] = struct{}{}
			out = append(out, s)
		}
	}
	return out, nil
}

// Timing of the election.
const (
	listenTime    = 2 * time.Second        // minimum time to listen before creating a cluster
	foundingTime  = 300 * time.Millisecond // how long a founder announces its role before it creates the cluster
	candidateGone = 3 * time.Second        // a candidate that is silent for this long is gone
	// like candidateGone, but longer because a founder is busy creating the cluster
	founderGone   = 15 * time.Second
	maxCandidates = 64
)

// role is what a gateway announces about itself.
type role uint8

const (
	roleCandidate role = 1 // looks for a cluster
	roleFounder   role = 2 // is about to create the cluster
	roleMember    role = 3
)

// beacon is a gateway's announcement on the LAN. Only holders of the cluster key can create or verify a beacon. But
// anybody can replay a beacon, so it proves nothing about the sender. A replayed beacon of a member makes a newcomer
// try to join at the wrong address, which fails. A replayed beacon of a candidate or founder makes that gateway look
// present until a timeout passes without a higher count or a different boot number. Continued replays can stall the
// election.
type beacon struct {
	role  role
	id    gateway.ID
	boot  uint64 // boot number of the process
	count uint32 // increases with each beacon of the process
	// Members only: the first bytes of the cluster's ID, and its creation time in Unix seconds.
	cluster [8]byte
	created uint32
}

const (
	beaconVersion = 2
	beaconMACLen  = 16
	beaconLen     = 1 + 1 + 16 + 8 + 4 + 8 + 4 + beaconMACLen
)

var (
	errBeacon        = errors.New("malformed beacon")
	errForeignBeacon = errors.New("beacon with another cluster key")
)

// beaconKey derives the key that authenticates beacons.
func beaconKey(clusterKey [32]byte) []byte {
	key, err := hkdf.Key(sha256.New, clusterKey[:], nil, "gatemesh lan hint v1", sha256.Size)
	if err != nil {
		panic(err) // only fails for an invalid key length
	}
	return key
}

// seal encodes and authenticates h for a gateway that listens on port.
func (h beacon) seal(key []byte, port uint16) []byte {
	b := make([]byte, 0, beaconLen)
	b = append(b, beaconVersion, byte(h.role))
	b = append(b, h.id[:]...)
	b = binary.BigEndian.AppendUint64(b, h.boot)
	b = binary.BigEndian.AppendUint32(b, h.count)
	b = append(b, h.cluster[:]...)
	b = binary.BigEndian.AppendUint32(b, h.created)
	return append(b, beaconMAC(key, b, port)...)
}

func beaconMAC(key, b []byte, port uint16) []byte {
	mac := hmac.New(sha256.New, key)
	mac.Write(b)
	mac.Write(binary.BigEndian.AppendUint16(nil, port))
	return mac.Sum(nil)[:beaconMACLen]
}

// openBeacon verifies and decodes a beacon that was announced for port.
func openBeacon(key, b []byte, port uint16) (beacon, error) {
	if len(b) != beaconLen || b[0] != beaconVersion {
		return beacon{}, errBeacon
	}
	if !hmac.Equal(b[beaconLen-beaconMACLen:], beaconMAC(key, b[:beaconLen-beaconMACLen], port)) {
		return beacon{}, errForeignBeacon
	}
	return beacon{
		role:    role(b[1]),
		id:      beaconID(b),
		boot:    binary.BigEndian.Uint64(b[18:]),
		count:   binary.BigEndian.Uint32(b[26:]),
		cluster: [8]byte(b[30:38]),
		created: binary.BigEndian.Uint32(b[38:]),
	}, nil
}

// beaconID returns the sender ID in a beacon, which must have the right length.
func beaconID(b []byte) gateway.ID { return gateway.ID(b[2:18]) }

// election decides which of several gateways that start with the same cluster key creates the
// cluster: the one with the lowest ID.
//
//	candidate ── 1.7 s, no lower ID, no founder ─► founder ── 2.0 s ─► creates the cluster
//	   ▲                                              │
//	   └────────── a founder with a lower ID ─────────┘
//
// Times are measured from the start of this gateway.
type election struct {
	self          gateway.ID
	foundingSince time.Duration // 0 if not a founder
	others        map[gateway.ID]*candidate
}

type candidate struct {
	beacon beacon
	at     time.Duration // when the count in the candidate's beacon last increased
}

// observe records the beacon of another candidate or founder.
func (e *election) observe(h beacon, now time.Duration) {
	if h.id == e.self || (h.role != roleCandidate && h.role != roleFounder) {
		return
	}
	s := e.others[h.id]
	switch {
	case s == nil && len(e.others) >= maxCandidates:
	case s == nil:
		if e.others == nil {
			e.others = map[gateway.ID]*candidate{}
		}
		e.others[h.id] = &candidate{h, now}
	case s.beacon.boot != h.boot, h.count > s.beacon.count:
		s.beacon = h
		s.at = now
	}
}

// decide returns the role of this gateway now, and whether it creates the cluster.
func (e *election) decide(now time.Duration) (as role, begin bool) {
	var lower, founder bool // there is a lower ID; there is a founder to which this gateway yields
	for id, s := range e.others {
		timeout := candidateGone
		if s.beacon.role == roleFounder {
			timeout = founderGone
		}
		if now-s.at > timeout {
			delete(e.others, id)
			continue
		}
		isLower := id.Compare(e.self) < 0
		lower = lower || isLower
		if s.beacon.role == roleFounder && (isLower || e.foundingSince == 0) {
			founder = true
		}
	}
	switch {
	case founder, e.foundingSince == 0 && (lower || now < listenTime-foundingTime):
		e.foundingSince = 0
		return roleCandidate, false
	case e.foundingSince == 0:
		e.foundingSince = now
	}
	return roleFounder, now >= listenTime && now-e.foundingSince >= foundingTime
}

// Empty is a [LAN] without other hosts. It opens no socket.
type Empty struct{}

// Open implements [LAN].
func (Empty) Open(string, uint16, *slog.Logger) (Conn, error) {
	closed, cancel := context.WithCancel(context.Background())
	return emptyConn{closed, cancel}, nil
}

type emptyConn struct {
	closed context.Context
	close  func()
}

func (emptyConn) Announce([]byte) error { return nil }
func (emptyConn) Query()                {}

func (c emptyConn) Receive(ctx context.Context) ([]byte, netip.AddrPort, error) {
	select {
	case <-ctx.Done():
		return nil, netip.AddrPort{}, ctx.Err()
	case <-c.closed.Done():
		return nil, netip.AddrPort{}, net.ErrClosed
	}
}

func (c emptyConn) Close() error {
	c.close()
	return nil
}
