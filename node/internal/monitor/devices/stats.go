package devices

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"math"
	"net/netip"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/peers"
	"gatemesh/node/internal/session"
	"gatemesh/node/internal/session/core"
	"gatemesh/vpn"
)

// Sessions is the part of [session.Manager] that this package uses.
type Sessions interface {
	IsConnected(row placement.Session, now time.Time) bool
	IsVirtual(addr netip.Addr) bool
	MayHaveLeft(row placement.Session) bool
	Outlook(row placement.Session) core.Outlook
	RouteLives(row placement.Session) bool
	Table() *placement.Table
	Transitions(devices ...model.Key) []core.Transition
}

// Engine is the part of [vpn.Engine] that this package uses.
type Engine interface {
	Activity(k vpn.Key) vpn.Activity
	EchoDevice(ctx context.Context, k vpn.Key, from netip.Addr, to netip.Addr, size int) bool
	Session(k vpn.Key) vpn.Session
	Sessions() []vpn.Session
}

// CollectorConfig is what a Collector needs. All fields are required.
type CollectorConfig struct {
	Self     gateway.ID
	Store    *cluster.Store
	Peers    *peers.Tracker
	Sessions Sessions
	Alarms   func() []Alarm
	Migrated func(Migration)  // called when a migration to this gateway changes; must not block
	Now      func() time.Time // the wall clock
	Log      *slog.Logger
}

// Collector gathers the statistics. Create it with New, pass it the core's reports and the mesh's events, and call
// Attach and Run.
type Collector struct {
	cfg    CollectorConfig
	table  *placement.Table
	engine Engine
	mesh   *mesh.Mesh
	moves  *migrationTracker
	pings  pinger
}

// NewCollector returns a Collector that has counted nothing.
func NewCollector(cfg CollectorConfig) *Collector {
	return &Collector{
		cfg:   cfg,
		table: cfg.Sessions.Table(),
		moves: newMigrationTracker(cfg.Now),
		pings: pinger{wake: make(chan struct{}, 1), samples: map[model.Key][]pingSample{}},
	}
}

// Attach connects the Collector to the engine and the mesh, before either runs.
func (c *Collector) Attach(engine Engine, network *mesh.Mesh) {
	c.engine = engine
	c.mesh = network
	kindSessionStats.Handle(network, c.onStatsRequest)
	kindTransitions.Handle(network, c.onTransitionsRequest)
}

// kindSessionStats requests a page of sessionStats, sorted by device key. The request is a list of keys, and the page
// starts after the first key. Any further keys restrict the result to those devices.
const kindSessionStats mesh.Method[[]byte, []sessionStats] = "sessions"

const (
	statsPageSize = 4096        // maximum sessions per reply
	statsTimeout  = time.Second // timeout for querying all gateways
	relinkWait    = 50 * time.Millisecond
)

// year10000 is in milliseconds since 1970. Later times cannot be encoded as JSON.
const year10000 = 253_402_300_800_000

// sessionStats is one session as its gateway sees it.
type sessionStats struct {
	Device    [32]byte       `cbor:"1,keyasint"`
	Endpoint  netip.AddrPort `cbor:"2,keyasint"`
	Handshake time.Time      `cbor:"3,keyasint"`
	Rx        uint64         `cbor:"4,keyasint"` // see Stats.Unrecorded
	Tx        uint64         `cbor:"5,keyasint"`
	Since     int64          `cbor:"6,keyasint,omitempty"` // seconds since 1970; 0: unknown
	Silent    bool           `cbor:"7,keyasint,omitempty"` // not heard for core.SilentAfter
	RxRate    uint64         `cbor:"8,keyasint,omitempty"` // bytes per second
	TxRate    uint64         `cbor:"9,keyasint,omitempty"`
	// time of the last message, in seconds since 1970; 0: unknown
	Heard        int64         `cbor:"10,keyasint,omitempty"`
	Expected     uint64        `cbor:"11,keyasint,omitempty"` // see vpn.Quality
	Lost         uint64        `cbor:"12,keyasint,omitempty"`
	RoundTrip    time.Duration `cbor:"13,keyasint,omitempty"`
	MTU          uint16        `cbor:"14,keyasint,omitempty"`
	DownloadLoss *uint8        `cbor:"15,keyasint,omitempty"` // in percent; nil: unknown

	gateway gateway.ID // the gateway that reported it
}

// Stats is a snapshot of the sessions that the gateways reported. The zero value is empty.
type Stats struct {
	sessions map[model.Key]sessionStats
	answered map[gateway.ID]bool
	problems map[model.Key][]string
	reused   bool // see Reuse
}

// Rate returns the bytes per second from and to a device.
func (s Stats) Rate(k model.Key) uint64 { return s.sessions[k].RxRate + s.sessions[k].TxRate }

// Quality returns the loss of a device's last 30 to 60 s and its latest round trip; the zero value if they are unknown.
func (s Stats) Quality(k model.Key) api.Quality {
	is := s.sessions[k]
	q := api.Quality{Line: api.LineOf(is.Expected, is.Lost, is.RoundTrip), MTU: int(is.MTU)}
	if is.DownloadLoss != nil {
		q.DownloadLoss = new(float64(*is.DownloadLoss))
	}
	return q
}

// Unrecorded returns the bytes from and to a device that its gateway has not yet passed to the history.
func (s Stats) Unrecorded(k model.Key) (rx, tx uint64) { return s.sessions[k].Rx, s.sessions[k].Tx }

// Silent reports whether a device's gateway has answered, and whether that gateway has not heard the device for
// [core.SilentAfter].
func (s Stats) Silent(k model.Key) (silent, known bool) {
	is, known := s.sessions[k]
	return is.Silent, known
}

// HasAlarm reports whether a device has Problems.
func (s Stats) HasAlarm(k model.Key) bool { return len(s.problems[k]) > 0 }

// Reuse returns Stats that combine the traffic counters of an older snapshot with this gateway's current state. It
// queries no other gateway.
func (c *Collector) Reuse(old Stats) Stats {
	return Stats{sessions: old.sessions, problems: c.problems(), reused: true}
}

func (c *Collector) problems() map[model.Key][]string {
	problems := map[model.Key][]string{}
	for _, a := range c.cfg.Alarms() {
		problems[a.Device] = append(problems[a.Device], a.Problem)
	}
	return problems
}

// Connected returns the rows of the connected devices, according to the session table.
func (c *Collector) Connected() map[model.Key]placement.Session {
	rows := map[model.Key]placement.Session{}
	now := c.cfg.Store.Now()
	for row := range c.table.Served() {
		if c.cfg.Sessions.IsConnected(row, now) {
			rows[row.Device] = row
		}
	}
	return rows
}

// ConnectedAt returns the gateway that serves a device, according to the session table.
func (c *Collector) ConnectedAt(k model.Key) (gateway gateway.ID, ok bool) {
	row, served := c.table.Serving(k)
	return row.Gateway, served && c.cfg.Sessions.IsConnected(row, c.cfg.Store.Now())
}

// LastHandshake returns the time of a device's last handshake, whether or not it is still connected. For a device that
// the session table no longer has, it returns [cluster.Store.LastSeen].
func (c *Collector) LastHandshake(k model.Key) time.Time {
	// a row without an endpoint may record an unanswered initiation
	if row, ok := c.table.Latest(k); ok && row.Endpoint.IsValid() {
		return row.Handshake
	}
	return c.cfg.Store.LastSeen(k)
}

// LastSeen returns the time of a device's last message if stats has the device's session, and otherwise its
// LastHandshake.
func (c *Collector) LastSeen(k model.Key, stats Stats) time.Time {
	last := c.LastHandshake(k)
	if heard := stats.sessions[k].Heard; heard > max(last.Unix(), 0) && heard < year10000/1000 {
		return time.Unix(heard, 0)
	}
	return last
}

// HasSession is like [Collector.ConnectedAt], but includes a device that may have left for the other side of a split, and
// one that was taken over and has not been heard yet.
func (c *Collector) HasSession(k model.Key) bool {
	row, served := c.table.Serving(k)
	return served && session.HasKeys(row, c.cfg.Store.Now()) && c.cfg.Sessions.RouteLives(row)
}

// Lives reports whether a gateway is this one, or alive.
func (c *Collector) Lives(id gateway.ID) bool { return id == c.cfg.Self || c.cfg.Peers.Of(id).Alive() }

// Session is the session of one device.
type Session struct {
	Connected      bool
	CutOff         bool           // a gateway has the device's keys, but the device's entry gateway is dead
	Silent         bool           // Connected, but not heard for core.SilentAfter
	Gateway        gateway.ID     // valid if Connected
	Endpoint       netip.AddrPort // valid if Connected
	Handshake      time.Time      // time of the last handshake; zero if none is known
	Since          time.Time      // when Gateway began to serve the device; zero if unknown
	Measured       bool           // Connected, and Gateway has answered with the rates and Stats.Quality
	RxRate, TxRate uint64         // bytes per second
	Problems       []string       // the Problem of each of the device's alarms
}

// Device combines a device's table row with stats. If the device's gateway did not respond, only the table is used.
func (c *Collector) Device(k model.Key, stats Stats) Session {
	serving, served := c.table.Serving(k)
	s, connected := stats.sessions[k]
	d := Session{Handshake: serving.Handshake, Problems: stats.problems[k]}
	if s.Handshake.After(d.Handshake) {
		d.Handshake = s.Handshake
	}
	if stats.reused {
		connected, s.Endpoint = served && c.cfg.Sessions.IsConnected(serving, c.cfg.Store.Now()), serving.Endpoint
	} else if !connected && served && !stats.answered[serving.Gateway] && c.cfg.Peers.Of(serving.Gateway).Alive() {
		connected = true
		s.Endpoint = serving.Endpoint
	}
	d.CutOff = connected && served && !c.cfg.Sessions.RouteLives(serving)
	if serving.Claimed {
		connected = connected && c.cfg.Sessions.IsConnected(serving, c.cfg.Store.Now())
	}
	if connected && served && !d.CutOff && !c.cfg.Sessions.MayHaveLeft(serving) {
		d.Connected = true
		d.Gateway = serving.Gateway
		d.Endpoint = s.Endpoint
		d.Silent = s.Silent && s.gateway == serving.Gateway
		d.Measured = s.gateway == serving.Gateway
		if d.Measured {
			d.RxRate, d.TxRate = s.RxRate, s.TxRate
		}
		if d.Measured && s.Since > 0 {
			d.Since = time.Unix(s.Since, 0).UTC()
		}
	}
	return d
}

// Stats queries all gateways for their sessions, or only for those of the given devices. It omits gateways that do not
// respond within a second.
func (c *Collector) Stats(ctx context.Context, devices ...model.Key) Stats {
	members := c.cfg.Peers.View().Linked()
	isServed := func(k model.Key) bool { _, served := c.table.Serving(k); return served }
	if len(devices) > 0 && !slices.ContainsFunc(devices, isServed) {
		members = nil // none of them is connected
	}
	answers, errs := askAll(ctx, members, func(ctx context.Context, id gateway.ID) ([]sessionStats, error) {
		return c.requestStats(ctx, id, devices)
	})
	stats := Stats{sessions: map[model.Key]sessionStats{}, answered: map[gateway.ID]bool{c.cfg.Self: true}}
	stats.problems = c.problems()
	for _, s := range c.ownSessionStats(devices) {
		stats.sessions[s.Device] = s
	}
	for i, member := range members {
		if errs[i] != nil {
			c.cfg.Log.Debug("no session statistics from a gateway", "id", member.ID, "err", errs[i])
			continue
		}
		stats.answered[member.ID] = true
		for _, s := range answers[i] {
			s.gateway = member.ID
			if old, ok := stats.sessions[s.Device]; !ok || s.Handshake.After(old.Handshake) {
				stats.sessions[s.Device] = s
			}
		}
	}
	return stats
}

// askAll asks gateways concurrently, for up to statsTimeout. It returns the answer and the error of each, in the order
// of members.
func askAll[T any](
	ctx context.Context, members []peers.Gateway, ask func(context.Context, gateway.ID) (T, error),
) ([]T, []error) {
	ctx, cancel := context.WithTimeout(ctx, statsTimeout)
	defer cancel()
	answers, errs := make([]T, len(members)), make([]error, len(members))
	var g errgroup.Group
	for i, member := range members {
		g.Go(func() error {
			answers[i], errs[i] = ask(ctx, member.ID)
			// the link may just have been replaced
			if errors.Is(errs[i], mesh.ErrNotLinked) && loop.Sleep(ctx, relinkWait) == nil {
				answers[i], errs[i] = ask(ctx, member.ID)
			}
			return nil
		})
	}
	_ = g.Wait() // no error is returned
	return answers, errs
}

// requestStats fetches all pages of session statistics from one gateway.
func (c *Collector) requestStats(
	ctx context.Context, id gateway.ID, devices []model.Key,
) (all []sessionStats, err error) {
	var after [32]byte
	for {
		request := slices.Clone(after[:])
		for _, k := range devices {
			request = append(request, k[:]...)
		}
		page, err := kindSessionStats.Call(ctx, c.mesh, id, request)
		if err != nil {
			return nil, err
		}
		all = append(all, page...)
		if len(page) < statsPageSize {
			return all, nil
		}
		last := page[len(page)-1].Device
		if bytes.Compare(last[:], after[:]) <= 0 {
			return nil, errors.New("session statistics are not in order")
		}
		after = last
	}
}

func (c *Collector) onStatsRequest(_ context.Context, _ gateway.ID, payload []byte) ([]sessionStats, error) {
	const size = len(model.Key{})
	if len(payload) == 0 || len(payload)%size != 0 {
		return nil, errors.New("no key given")
	}
	var devices []model.Key
	for k := range slices.Chunk(payload[size:], size) {
		devices = append(devices, model.Key(k))
	}
	page := slices.DeleteFunc(c.ownSessionStats(devices), func(s sessionStats) bool {
		return bytes.Compare(s.Device[:], payload[:size]) <= 0
	})
	slices.SortFunc(page, func(a, b sessionStats) int { return bytes.Compare(a.Device[:], b.Device[:]) })
	return page[:min(len(page), statsPageSize)], nil
}

// ownSessionStats returns this gateway's confirmed sessions with the given devices, or all of them if devices is empty.
func (c *Collector) ownSessionStats(devices []model.Key) []sessionStats {
	var sessions []vpn.Session
	if len(devices) == 0 {
		sessions = c.engine.Sessions()
	}
	for _, k := range devices {
		sessions = append(sessions, c.engine.Session(k))
	}
	out, now := make([]sessionStats, 0, len(sessions)), c.cfg.Now()
	for _, s := range sessions {
		if !s.Confirmed {
			continue
		}
		stats := sessionStats{
			Device:    s.Device,
			Endpoint:  s.Endpoint,
			Handshake: s.Handshake,
			Rx:        s.UntakenRx,
			Tx:        s.UntakenTx,
			RxRate:    s.RxRate,
			TxRate:    s.TxRate,
			Since:     max(s.Since.Unix(), 0),
			Silent:    c.engine.Activity(s.Device).Silence > core.SilentAfter,
			gateway:   c.cfg.Self,
			Expected:  s.Quality.Expected,
			Lost:      s.Quality.Lost,
			RoundTrip: s.Quality.RoundTrip,
			MTU:       uint16(s.MTU),
		}
		if loss := c.pings.line(s.Device).DownloadLoss; loss != nil {
			stats.DownloadLoss = new(uint8(math.Round(*loss * 100)))
		}
		if s.LastMessage != vpn.Never {
			stats.Heard = now.Add(-s.LastMessage).Unix()
		}
		out = append(out, stats)
	}
	return out
}
