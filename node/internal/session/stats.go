package session

import (
	"bytes"
	"context"
	"errors"
	"net/netip"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/vpn"
)

// kindSessionStats requests a page of sessionStats, sorted by device key. The request is a list of keys, and the page starts
// after the first key. Any further keys restrict the result to those devices.
const kindSessionStats mesh.Method[[]byte, []sessionStats] = "sessions"

const (
	statsPageSize = 4096        // maximum sessions per reply
	statsTimeout  = time.Second // timeout for querying all gateways
	relinkWait    = 50 * time.Millisecond
	// silentAfter is the time without a message after which a device counts as silent. It is longer than the keepalive interval
	// in a device's configuration file, and shorter than the timeout of the device's NAT mappings.
	silentAfter = 27 * time.Second
)

// sessionStats is one session as its gateway sees it.
type sessionStats struct {
	Device    [32]byte       `cbor:"1,keyasint"`
	Endpoint  netip.AddrPort `cbor:"2,keyasint"`
	Handshake time.Time      `cbor:"3,keyasint"`
	Rx        uint64         `cbor:"4,keyasint"`
	Tx        uint64         `cbor:"5,keyasint"`
	Since     int64          `cbor:"6,keyasint,omitempty"` // seconds since 1970; 0: unknown
	Silent    bool           `cbor:"7,keyasint,omitempty"` // not heard for silentAfter

	gateway gateway.ID // the gateway that reported it
	rate    float64    // see Stats.Rate
	hasRate bool
}

// Stats is a snapshot of the sessions that the gateways reported. The zero value is empty.
type Stats struct {
	sessions map[cluster.Key]sessionStats
	answered map[gateway.ID]bool
	problems map[cluster.Key][]string
	reused   bool // see Reuse
	taken    time.Time
}

// MeasureRates computes the devices' rates from an earlier snapshot. It modifies s, which must not be shared yet.
func (s Stats) MeasureRates(earlier Stats) {
	seconds := s.taken.Sub(earlier.taken).Seconds()
	for k, is := range s.sessions {
		was, known := earlier.sessions[k]
		if !known || seconds <= 0 || is.gateway != was.gateway || is.Rx < was.Rx || is.Tx < was.Tx { // the counters may have restarted
			continue
		}
		is.rate, is.hasRate = float64(is.Rx-was.Rx+is.Tx-was.Tx)/seconds, true
		s.sessions[k] = is
	}
}

// Rate returns the bytes per second from and to a device, and whether MeasureRates has measured them.
func (s Stats) Rate(k cluster.Key) (float64, bool) { return s.sessions[k].rate, s.sessions[k].hasRate }

// Traffic returns the bytes from and to a device.
func (s Stats) Traffic(k cluster.Key) uint64 { return s.sessions[k].Rx + s.sessions[k].Tx }

// HasAlarm reports whether a device has Problems.
func (s Stats) HasAlarm(k cluster.Key) bool { return len(s.problems[k]) > 0 }

// Reuse returns Stats that combine the traffic counters of an older snapshot with this gateway's current state. It queries no
// other gateway.
func (m *Manager) Reuse(old Stats) Stats {
	return Stats{sessions: old.sessions, problems: m.problems(), reused: true}
}

func (m *Manager) problems() map[cluster.Key][]string {
	problems := map[cluster.Key][]string{}
	for _, a := range m.Alarms() {
		problems[a.Device] = append(problems[a.Device], a.Problem)
	}
	return problems
}

// Connected returns the rows of the connected devices, according to the session table.
func (m *Manager) Connected() map[cluster.Key]placement.Session {
	rows, now := map[cluster.Key]placement.Session{}, m.store.Now()
	for row := range m.table.Owned() {
		if m.isConnected(row, now) {
			rows[row.Device] = row
		}
	}
	return rows
}

// ConnectedAt returns the gateway that serves a device, according to the session table.
func (m *Manager) ConnectedAt(k cluster.Key) (gateway gateway.ID, ok bool) {
	row, owned := m.table.Owner(k)
	return row.Owner, owned && m.isConnected(row, m.store.Now())
}

// LastHandshake returns the time of a device's last handshake, whether or not it is still connected. For a device that the session
// table no longer has, it returns [cluster.Store.LastSeen].
func (m *Manager) LastHandshake(k cluster.Key) time.Time {
	if row, ok := m.table.Latest(k); ok && row.Endpoint.IsValid() { // a row without an endpoint may record an unanswered initiation
		return row.Handshake
	}
	return m.store.LastSeen(k)
}

func (m *Manager) isConnected(row placement.Session, now time.Time) bool {
	return hasKeys(row, now) && m.routeLives(row)
}

// routeLives reports whether both the owner and the entry gateway of a row are alive.
func (m *Manager) routeLives(row placement.Session) bool {
	return m.lives(row.Owner) && (row.Proxy.IsZero() || m.lives(m.entryOf(row)))
}

// Served counts the devices that this gateway serves. Unlike the engine's count, it omits devices that another gateway may also
// count: those that were taken over and have not responded, and all devices while this gateway is isolated.
func (m *Manager) Served() int {
	if m.Has(Isolated) {
		return 0
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	n := m.engine.Count() - len(m.claims)
	for k, o := range m.ownership {
		if _, claimed := m.claims[k]; o == initiating && !claimed && m.engine.Session(k).Confirmed {
			n--
		}
	}
	return max(n, 0)
}

// Device is the session of one device.
type Device struct {
	Connected        bool
	CutOff           bool           // a gateway has the device's keys, but the device's entry gateway is dead
	Silent           bool           // Connected, but not heard for silentAfter
	Gateway          gateway.ID     // valid if Connected
	Endpoint         netip.AddrPort // valid if Connected
	Handshake        time.Time      // time of the last handshake; zero if none is known
	Since            time.Time      // when Gateway began to serve the device; zero if unknown
	RxBytes, TxBytes uint64         // since the last handshake or takeover; 0 if its gateway did not answer
	Problems         []string       // the Problem of each of the device's alarms
}

// Device combines a device's table row with stats. If the device's gateway did not respond, only the table is used.
func (m *Manager) Device(k cluster.Key, stats Stats) Device {
	owner, owned := m.table.Owner(k)
	s, connected := stats.sessions[k]
	d := Device{Handshake: owner.Handshake, RxBytes: s.Rx, TxBytes: s.Tx, Problems: stats.problems[k]}
	if s.Handshake.After(d.Handshake) {
		d.Handshake = s.Handshake
	}
	if stats.reused {
		connected, s.Endpoint = owned && m.isConnected(owner, m.store.Now()), owner.Endpoint
	} else if !connected && owned && !stats.answered[owner.Owner] && m.peers.Of(owner.Owner).Alive() {
		connected, s.Endpoint = true, owner.Endpoint
	}
	d.CutOff = connected && owned && !m.routeLives(owner)
	if connected && owned && !d.CutOff {
		d.Connected, d.Gateway, d.Endpoint = true, owner.Owner, s.Endpoint
		d.Silent = s.Silent && s.gateway == owner.Owner
		if s.gateway == owner.Owner && s.Since > 0 {
			d.Since = time.Unix(s.Since, 0).UTC()
		}
	}
	return d
}

// Stats queries all gateways for their sessions, or only for those of the given devices. It omits gateways that do not respond
// within a second.
func (m *Manager) Stats(ctx context.Context, devices ...cluster.Key) Stats {
	ctx, cancel := context.WithTimeout(ctx, statsTimeout)
	defer cancel()
	members := m.peers.View().Linked()
	if len(devices) > 0 && !slices.ContainsFunc(devices, func(k cluster.Key) bool { _, owned := m.table.Owner(k); return owned }) {
		members = nil // none of them is connected
	}
	answers := make([][]sessionStats, len(members))
	errs := make([]error, len(members))
	var g errgroup.Group
	for i, member := range members {
		g.Go(func() error {
			answers[i], errs[i] = m.requestStats(ctx, member.ID, devices)
			if errors.Is(errs[i], mesh.ErrNotLinked) && loop.Sleep(ctx, relinkWait) == nil { // the link may just have been replaced
				answers[i], errs[i] = m.requestStats(ctx, member.ID, devices)
			}
			return nil
		})
	}
	_ = g.Wait() // no error is returned
	stats := Stats{sessions: map[cluster.Key]sessionStats{}, answered: map[gateway.ID]bool{m.self: true}}
	stats.problems, stats.taken = m.problems(), time.Now()
	for _, s := range m.ownSessionStats(devices) {
		stats.sessions[s.Device] = s
	}
	for i, member := range members {
		if errs[i] != nil {
			m.log.Debug("no session statistics from a gateway", "id", member.ID, "err", errs[i])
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

// requestStats fetches all pages of session statistics from one gateway.
func (m *Manager) requestStats(ctx context.Context, id gateway.ID, devices []cluster.Key) (all []sessionStats, err error) {
	var after [32]byte
	for {
		request := slices.Clone(after[:])
		for _, k := range devices {
			request = append(request, k[:]...)
		}
		page, err := kindSessionStats.Call(ctx, m.mesh, id, request)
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

func (m *Manager) onStatsRequest(_ context.Context, _ gateway.ID, payload []byte) ([]sessionStats, error) {
	const size = len(cluster.Key{})
	if len(payload) == 0 || len(payload)%size != 0 {
		return nil, errors.New("no key given")
	}
	var devices []cluster.Key
	for k := range slices.Chunk(payload[size:], size) {
		devices = append(devices, cluster.Key(k))
	}
	page := slices.DeleteFunc(m.ownSessionStats(devices), func(s sessionStats) bool {
		return bytes.Compare(s.Device[:], payload[:size]) <= 0
	})
	slices.SortFunc(page, func(a, b sessionStats) int { return bytes.Compare(a.Device[:], b.Device[:]) })
	return page[:min(len(page), statsPageSize)], nil
}

// ownSessionStats returns this gateway's confirmed sessions with the given devices, or all of them if devices is empty.
func (m *Manager) ownSessionStats(devices []cluster.Key) []sessionStats {
	var sessions []vpn.Session
	if len(devices) == 0 {
		sessions = m.engine.Sessions()
	}
	for _, k := range devices {
		sessions = append(sessions, m.engine.Session(k))
	}
	out := make([]sessionStats, 0, len(sessions))
	for _, s := range sessions {
		if s.Confirmed {
			out = append(out, sessionStats{
				Device: s.Device, Endpoint: s.Endpoint, Handshake: s.Handshake, Rx: s.RxBytes, Tx: s.TxBytes,
				Since: max(s.Since.Unix(), 0), Silent: !m.engine.HeardWithin(s.Device, silentAfter), gateway: m.self,
			})
		}
	}
	return out
}
