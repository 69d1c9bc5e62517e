package devices

import (
	"cmp"
	"context"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/internal/keyed"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/peers"
	"gatemesh/node/internal/session/core"
	"gatemesh/vpn"
)

// Both message kinds carry an Alarm. They are resent with each new symptom, so a lost message does no harm.
const (
	kindAlarm   mesh.Message[Alarm] = "device-alarm"   // to all gateways
	kindLockout mesh.Message[Alarm] = "device-lockout" // to the device's serving gateway, which knows whether it is connected
)

const (
	maxAlarms      = 1024
	lockoutSilence = 30 * time.Second // longer than a device's keepalive
)

// alarmLife is how long an alarm stays raised after its last symptom.
var alarmLife = map[string]time.Duration{
	api.ClockWentBack: 10 * time.Minute, // long, because a device without a keepalive stops retrying after 90 s
	api.UsedTwice:     alternationWindow,
	api.FileMisread:   2 * time.Minute,
}

// Alarm is a problem of a device that only an administrator can solve.
type Alarm struct {
	Device    model.Key         `cbor:"1,keyasint"`
	Problem   string            `cbor:"2,keyasint"` // a key of alarmLife
	Addresses [2]netip.AddrPort `cbor:"3,keyasint"` // for UsedTwice: the two source addresses
	Received  model.Received    `cbor:"4,keyasint"` // for ClockWentBack: the timestamp that the device must exceed
	Name      string            `cbor:"-"`

	until time.Time
}

// Valid reports whether the problem is known, and strips the IPv6 zones from the addresses. [mesh.Decode] calls it.
func (a *Alarm) Valid() bool {
	for i, at := range a.Addresses { // strip zones, which may be arbitrary text
		a.Addresses[i] = netip.AddrPortFrom(at.Addr().WithZone(""), at.Port())
	}
	return alarmLife[a.Problem] != 0
}

// symptoms tracks, per device, the observations that can raise an alarm.
type symptoms struct {
	mu          sync.Mutex // guards the fields below
	refusals    map[model.Key]refusals
	alternation *keyed.Set[model.Key, alternation] // see watchAlternation
	portChanges map[model.Key]portChange
}

func (s *symptoms) expire(now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	maps.DeleteFunc(s.refusals, func(_ model.Key, r refusals) bool { return now.Sub(r.at) > maxRetryGap })
	s.refusals = shrunk(s.refusals)
	for t := range s.alternation.All() {
		if now.Sub(t.served) > vpn.RejectAfterTime {
			s.alternation.Delete(t.device)
		}
	}
}

// shrunk returns a fresh copy of m if m has few entries, and otherwise m. Go maps do not release memory after
// deletions.
func shrunk[K comparable, V any](m map[K]V) map[K]V {
	const few = 512
	if len(m) > few {
		return m
	}
	return maps.Collect(maps.All(m))
}

// AlarmConfig is what an AlarmMonitor needs. All fields are required.
type AlarmConfig struct {
	Self    gateway.ID
	Store   *cluster.Store
	Table   *placement.Table
	Peers   *peers.Tracker
	Expired func(model.Device) bool
	Log     *slog.Logger
}

// AlarmMonitor watches for the symptoms, and holds the alarms of the whole cluster. Create it with New, then call
// Attach and Run.
type AlarmMonitor struct {
	cfg      AlarmConfig
	engine   Engine
	mesh     *mesh.Mesh
	symptoms symptoms
	alarms   alarms
}

// NewAlarmMonitor returns an AlarmMonitor without alarms.
func NewAlarmMonitor(cfg AlarmConfig) *AlarmMonitor {
	return &AlarmMonitor{cfg: cfg, symptoms: symptoms{
		refusals:    map[model.Key]refusals{},
		alternation: keyed.NewSet(func(t *alternation) model.Key { return t.device }),
		portChanges: map[model.Key]portChange{},
	}}
}

// Attach connects the AlarmMonitor to the engine and the mesh, before either runs.
func (m *AlarmMonitor) Attach(engine Engine, network *mesh.Mesh) {
	m.engine = engine
	m.mesh = network
	kindAlarm.Handle(network, alarmHandler(m.raiseAlarm))
	kindLockout.Handle(network, alarmHandler(m.announceIfSilent))
	m.cfg.Table.Subscribe(func(rows []placement.Session) {
		for _, row := range rows {
			if !row.Released && !row.Claimed {
				m.watchAlternation(row)
			}
		}
	})
}

// Run ends alarms and forgets old symptoms until ctx ends, then returns nil.
func (m *AlarmMonitor) Run(ctx context.Context) error {
	for expire := loop.After(time.Minute); ; {
		select {
		case <-ctx.Done():
			return nil
		case <-loop.After(loop.Period):
			m.endAlarms()
		case <-expire:
			expire = loop.After(time.Minute)
			m.symptoms.expire(time.Now())
		}
	}
}

// Record looks for symptoms in a report of the session core.
func (m *AlarmMonitor) Record(r core.Report) {
	switch r := r.(type) {
	case core.Confirmed:
		m.watchAlternation(placement.Session(r))
	case core.FileMisread:
		m.announceAlarm(Alarm{Device: r, Problem: api.FileMisread})
	case core.PortChanged:
		m.symptoms.notePort(r, time.Now())
	case core.Abandoned:
		m.symptoms.forgetPort(r)
	}
}

type alarms struct {
	mu     sync.Mutex // guards the field below
	raised []Alarm
}

// OnStale is the engine's [vpn.StaleFunc].
func (m *AlarmMonitor) OnStale(d vpn.Device, clock time.Time) {
	// a duplicate: `gatemesh connect` sends each initiation to several gateways
	if clock.Equal(vpn.TimeOf(d.Received)) {
		return
	}
	m.symptoms.mu.Lock()
	r := m.symptoms.refusals[d.Key]
	lockedOut := r.observe(clock, time.Now())
	m.symptoms.refusals[d.Key] = r
	m.symptoms.mu.Unlock()
	if !lockedOut {
		return
	}
	a := Alarm{
		Device:   d.Key,
		Problem:  api.ClockWentBack,
		Received: model.Received{Reset: d.ClockReset, Timestamp: d.Received},
	}
	if row, served := m.cfg.Table.Serving(d.Key); served && row.Gateway != m.cfg.Self && m.cfg.Peers.Of(row.Gateway).Alive() {
		m.sendAlarm(row.Gateway, kindLockout, a)
		return
	}
	m.announceIfSilent(a)
}

// announceIfSilent announces the alarm unless the device was heard recently. This keeps replayed initiations from
// raising an alarm for a connected device.
func (m *AlarmMonitor) announceIfSilent(a Alarm) {
	if m.engine.Activity(a.Device).Silence > lockoutSilence {
		m.announceAlarm(a)
	}
}

// watchAlternation examines a confirmed row, from any gateway, to detect two machines that use the same key. The third
// address change raises the alarm. Only the gateway in that row announces it, because the other gateways may have
// missed a row.
func (m *AlarmMonitor) watchAlternation(row placement.Session) {
	if addresses, twice := m.symptoms.noteConfirmed(row, m.cfg.Self, time.Now()); twice {
		m.announceAlarm(Alarm{Device: row.Device, Problem: api.UsedTwice, Addresses: addresses})
	}
}

// noteConfirmed records a confirmed row, and reports whether gateway self must announce that the key is used at two
// addresses, which it returns sorted. A gateway tracks a device only from its own first row on, and until its own last
// keys have expired. If the machines use different gateways, the first of these gateways sees all changes.
func (s *symptoms) noteConfirmed(
	row placement.Session, self gateway.ID, now time.Time,
) (addresses [2]netip.AddrPort, twice bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	t := s.alternation.Get(row.Device)
	if row.Gateway != self {
		if t != nil {
			t.observe(row, now)
		}
		return addresses, false
	}
	if t == nil {
		t = &alternation{device: row.Device}
		s.alternation.Put(t)
	}
	t.served = now
	if !t.observe(row, now) {
		return addresses, false
	}
	addresses = [...]netip.AddrPort{t.last, t.other}
	slices.SortFunc(addresses[:], netip.AddrPort.Compare)
	return addresses, true
}

// ReportTwin announces that a second machine has the identity of a connected device. The argument from is that
// machine's IP:PORT.
func (m *AlarmMonitor) ReportTwin(device model.Key, from string) {
	row, _ := m.cfg.Table.Serving(device)
	other, _ := netip.ParseAddrPort(from)               // a TCP address
	other = netip.AddrPortFrom(other.Addr().Unmap(), 0) // each request has another port
	m.announceAlarm(Alarm{Device: device, Problem: api.UsedTwice, Addresses: [...]netip.AddrPort{row.Endpoint, other}})
}

func (m *AlarmMonitor) announceAlarm(a Alarm) {
	m.raiseAlarm(a)
	for _, member := range m.cfg.Peers.View().Linked() {
		m.sendAlarm(member.ID, kindAlarm, a)
	}
}

func (m *AlarmMonitor) sendAlarm(to gateway.ID, kind mesh.Message[Alarm], a Alarm) {
	if err := kind.Send(m.mesh, to, a); err != nil {
		m.cfg.Log.Debug("device alarm not sent", "to", to, "err", err)
	}
}

func alarmHandler(f func(Alarm)) func(gateway.ID, Alarm) error {
	return func(_ gateway.ID, a Alarm) error { f(a); return nil }
}

// raiseAlarm starts or prolongs an alarm at this gateway.
func (m *AlarmMonitor) raiseAlarm(a Alarm) {
	a.until = time.Now().Add(alarmLife[a.Problem])
	if !m.refreshAlarm(&a) {
		return
	}
	m.alarms.mu.Lock()
	defer m.alarms.mu.Unlock()
	i := slices.IndexFunc(m.alarms.raised, func(o Alarm) bool { return o.Device == a.Device && o.Problem == a.Problem })
	switch {
	case i >= 0:
		m.alarms.raised[i] = a
	case len(m.alarms.raised) < maxAlarms:
		m.alarms.raised = append(m.alarms.raised, a)
		log := m.cfg.Log.With("device", a.Name, "problem", a.Problem)
		if a.Problem == api.UsedTwice {
			log = log.With("addresses", a.Addresses)
		}
		log.Warn("device alarm raised")
	}
}

// refreshAlarm sets the device's name in a and reports whether the alarm still applies.
func (m *AlarmMonitor) refreshAlarm(a *Alarm) bool {
	d, err := m.cfg.Store.Device(a.Device)
	if err != nil || !d.Enabled || m.cfg.Expired(d) || time.Now().After(a.until) {
		return false
	}
	a.Name = d.Name
	received, _ := m.cfg.Table.Timestamps(d.Key)
	saved, err := m.cfg.Store.Access(d.Key)
	return a.Problem != api.ClockWentBack || err != nil || !received.Max(saved.Received).After(a.Received)
}

// endAlarms removes the alarms whose cause is gone.
func (m *AlarmMonitor) endAlarms() {
	m.alarms.mu.Lock()
	defer m.alarms.mu.Unlock()
	rest := m.alarms.raised[:0]
	for _, a := range m.alarms.raised {
		if m.refreshAlarm(&a) {
			rest = append(rest, a)
		} else {
			m.cfg.Log.Info("device alarm ended", "device", a.Name, "problem", a.Problem)
		}
	}
	m.alarms.raised = rest
}

// Alarms returns up to 1,024 alarms of the whole cluster, sorted by device name. The caller owns the slice.
func (m *AlarmMonitor) Alarms() []Alarm {
	m.endAlarms()
	m.alarms.mu.Lock()
	defer m.alarms.mu.Unlock()
	return slices.SortedStableFunc(slices.Values(m.alarms.raised), func(a, b Alarm) int {
		return cmp.Compare(a.Name, b.Name)
	})
}

const (
	lockoutRefusals = 3                // consecutive refusals that indicate a lockout
	maxRetryGap     = 30 * time.Second // a device retries after 5 s and renews its keys after 120 s
	minRetryGap     = time.Second      // tells a duplicated datagram from a retry
	retryJitter     = time.Second      // allowed variation of the network delay
)

// refusals tracks a device's initiations that were refused for their timestamps, to tell a locked-out device from a
// replay attack. A locked-out device retries every few seconds, and its timestamps advance at the rate of our clock.
// Replayed initiations look different: their timestamps repeat, or are minutes apart like those of a healthy device.
type refusals struct {
	n         int
	at, clock time.Time // our time and the device's timestamp at the last counted refusal
}

// observe records a refusal and reports whether the device seems to be locked out. It returns true at most once per
// minRetryGap.
func (r *refusals) observe(clock, now time.Time) bool {
	gap := now.Sub(r.at)
	switch {
	case gap < minRetryGap:
		return false
	case gap > maxRetryGap || clock.Sub(r.clock.Add(gap)).Abs() >= retryJitter:
		r.n = 0
	}
	r.n++
	r.at = now
	r.clock = clock
	return r.n >= lockoutRefusals
}

// alternationWindow is the time within which three address changes, each with new keys, show that two machines use the
// same private key. Only one of two such machines gets replies. After 15 s without a reply, the other machine starts a
// handshake and takes the session, and so on. A single device that roams does not look like this, because it changes
// its address without a handshake.
const alternationWindow = time.Minute

// alternation tracks the addresses from which a device confirms new keys.
type alternation struct {
	device      model.Key
	entry       gateway.ID
	index       uint32
	served      time.Time // when this gateway last wrote a confirmed row
	last, other netip.AddrPort
	changes     [3]time.Time // times of the switches between last and other, newest first
}

// observe records a confirmed row, and reports whether it is the third switch between two addresses within
// alternationWindow.
func (t *alternation) observe(row placement.Session, now time.Time) bool {
	if row.Index == t.index {
		return false
	}
	moved := row.Entry() != t.entry
	t.entry = row.Entry()
	t.index = row.Index
	switch {
	case row.Endpoint == t.last:
		return false
	case row.Endpoint != t.other,
		moved && row.Endpoint.Addr() == t.last.Addr(): // a symmetric NAT uses a different port for each gateway
		clear(t.changes[:])
	}
	t.last, t.other = row.Endpoint, t.last
	t.changes = [...]time.Time{now, t.changes[0], t.changes[1]}
	return now.Sub(t.changes[2]) <= alternationWindow
}

// If a balancer's flow timeout is shorter than the keepalive interval, each keepalive starts a new flow and arrives
// from a new source port. From the expiry of a flow until the next keepalive, the device is unreachable.
const (
	forgottenAfter = 2               // consecutive port changes that indicate an expired flow
	forgottenFor   = 2 * time.Minute // how long ForgottenFlows includes a device after its last port change
	keepaliveBytes = 256             // maximum bytes that an idle device sends from one port, including a handshake
)

type portChange struct {
	source  netip.Addr
	at      time.Time
	rxBytes uint64 // the session's counter at that time
	inARow  int    // consecutive port changes with only a keepalive in between
}

// notePort records that a device has a new source port.
func (s *symptoms) notePort(e core.PortChanged, now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	next := portChange{source: e.Source, at: now, rxBytes: e.RxBytes}
	last, ok := s.portChanges[e.Device]
	if ok && now.Sub(last.at) < forgottenFor && e.RxBytes-last.rxBytes <= keepaliveBytes {
		next.inARow = last.inARow + 1
	}
	s.portChanges[e.Device] = next
}

func (s *symptoms) forgetPort(k model.Key) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.portChanges, k)
}

// ForgottenFlows counts this gateway's devices whose keepalives each come from a new source port. It also returns the
// source addresses, sorted.
func (m *AlarmMonitor) ForgottenFlows() (devices int, sources []netip.Addr) {
	s := &m.symptoms
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range s.portChanges {
		if c.inARow >= forgottenAfter && time.Since(c.at) < forgottenFor {
			devices++
			sources = append(sources, c.source)
		}
	}
	slices.SortFunc(sources, netip.Addr.Compare)
	return devices, slices.Compact(sources)
}
