package core

import (
	"cmp"
	"encoding/binary"
	"net/netip"
	"slices"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/vpn"
)

// This file is a model of the engine in package vpn, without cryptography. Its functions have the names of the real ones. The
// counter ranges are real.

// simKey is the result of one handshake.
type simKey struct {
	index uint32
	born  time.Time
	used  [][2]uint64 // the counters with which gateways have sent: first and last of each run
}

type messageKind uint8

const (
	initiationMessage messageKind = iota
	responseMessage
	transportMessage
)

// message is a WireGuard message.
type message struct {
	kind    messageKind
	device  *simDevice
	key     *simKey
	counter uint64
	ping    bool      // a request or its answer; otherwise a keepalive
	stamp   time.Time // of an initiation
	backup  bool      // from or to a backup peer

	// A request stands for one to the gateway, and one to the server in each network. An answer says which servers have answered too.
	networks networkSet
}

// window refuses replayed counters.
type window struct{ highest, seen uint64 }

func (w *window) accepts(counter uint64) bool {
	if counter > w.highest {
		w.seen <<= min(counter-w.highest, 64)
		w.highest = counter
	}
	bit := uint64(1) << min(w.highest-counter, 64)
	fresh := bit != 0 && w.seen&bit == 0
	w.seen |= bit
	return fresh
}

type keypair struct {
	*simKey
	window
	counters                       vpn.CounterRange
	next                           uint64
	exports                        int
	initiator, imported, confirmed bool
}

// export is an exported session.
type export struct {
	to   uint64 // incarnation
	keys []keypair
	at   netip.AddrPort
}

// route is a vpn.Route with the end of its trial.
type route struct {
	vpn.Route
	trialEnd time.Time
}

func (r route) plain() vpn.Route               { return vpn.Route{Addr: r.Addr, Local: r.Local, Proxy: r.Proxy} }
func (r route) leadsTo(at netip.AddrPort) bool { return r.Addr == at || r.Direct == at }

// session is an engine's state of one device.
type session struct {
	*simGateway
	device *simDevice

	current, previous, next     *keypair
	pending                     *simKey              // of our initiation
	queued                      bool                 // an initiation waits for the CPU
	response                    *unconfirmedResponse // that created the key in the field next
	lastPing                    time.Time
	nextInitiation              time.Time
	endpoint, target, candidate route
	sent, received              time.Time // timestamps of initiations
	heard, sentHandshake        time.Time
	attempts                    int
	unanswered                  bool // data was sent, and nothing has come since
	established, ended          bool
	paused, transferred         bool
	reportFrom                  time.Time // when to report HeardWhilePaused; zero: never
	successor                   uint64    // the incarnation that gets the changes of the flows and counters
}

// unconfirmedResponse is the state of the copies of a response.
type unconfirmedResponse struct {
	sent     time.Time
	ports    []uint16 // where the copies went; 0 stands for the route of the initiation
	requests int      // only the last request for a copy counts
}

// engineDevice is all that an engine has of one device.
type engineDevice struct {
	session  *session
	imported *export
	limits   map[*simKey]uint64 // above all counters that this engine was allowed to use
	backup   engineBackup
}

func (g *simGateway) sessionOf(d *simDevice) *session {
	e := &g.devices[d.n]
	if e.session == nil {
		e.session = &session{simGateway: g, device: d}
	}
	return e.session
}

func (g *simGateway) activity(d *simDevice) vpn.Activity {
	e := &g.devices[d.n]
	a := vpn.Activity{Silence: vpn.Never, KeyAge: vpn.Never, HasBackupPeer: e.backup.addr.IsValid()}
	a.HasImport = e.imported != nil && g.usable(&e.imported.keys[0])
	if s := e.session; s != nil {
		a.Idle = g.now.Sub(s.lastPing)
		a.Silence = g.now.Sub(s.heard)
		a.Route = s.endpoint.plain()
		a.Confirmed = g.usable(s.current)
		if a.Confirmed {
			a.KeyAge = g.now.Sub(s.current.born)
		}
	}
	return a
}

func (g *simGateway) usable(k *keypair) bool {
	return k != nil && g.now.Sub(k.born) < vpn.RejectAfterTime
}

func (g *simGateway) count() (n int) {
	for _, e := range g.devices {
		if e.session != nil && g.usable(e.session.current) {
			n++
		}
	}
	return n
}

// later runs a timer of the session.
func (s *session) later(d time.Duration, f func()) {
	s.simGateway.later(d, func() {
		if !s.ended {
			f()
		}
	})
}

func timestamp(t time.Time) (ts vpn.Timestamp) {
	if !t.IsZero() {
		binary.BigEndian.PutUint64(ts[:], uint64(t.Unix())+0x400000000000000a)
		binary.BigEndian.PutUint32(ts[8:], uint32(t.Nanosecond()))
	}
	return ts
}

func (s *session) event(kind vpn.EventKind, at route) vpn.Event {
	e := vpn.Event{
		Kind:     kind,
		Device:   s.device.key,
		Endpoint: at.Addr,
		Local:    at.Local,
		Proxy:    at.Proxy,
		Received: timestamp(s.received),
		Sent:     timestamp(s.sent),
		At:       s.wall(),
	}
	if s.current != nil {
		e.Initiator = s.current.initiator
		e.Index = s.current.index
	}
	return e
}

// lookup is the engine's Lookup.
func (s *session) lookup() bool {
	received, sent := s.table.Timestamps(s.device.key)
	if received.Timestamp != (vpn.Timestamp{}) {
		s.received = latest(s.received, vpn.TimeOf(received.Timestamp))
	}
	if sent != (vpn.Timestamp{}) {
		s.sent = latest(s.sent, vpn.TimeOf(sent))
	}
	return !s.revoked[s.device.n]
}

func (s *session) end(dropped bool) {
	if s.established {
		e := s.event(vpn.Ended, s.endpoint)
		e.Dropped = dropped
		s.notify(SessionEvent(e))
	}
	s.ended = true
	s.devices[s.device.n].session = nil
}

// routeOf returns a route with its trial. It is zero if the route's channel is not open.
func (g *simGateway) routeOf(d *simDevice, r vpn.Route) route {
	if r.Proxy != (vpn.PartnerID{}) && g.channel(vpn.Channel{Device: d.key, Addr: r.Addr, Local: r.Local, Partner: r.Proxy}) == nil {
		return route{}
	}
	return route{r, g.now.Add(vpn.DirectTrial)}
}

// send sends a message of the session. The copy of a handshake message for the proxy waits during a trial.
func (s *session) send(m message, to route) {
	if s.fenced() || !to.Addr.IsValid() {
		return
	}
	if s.revoked[s.device.n] {
		s.failf("%s serves %s, although it knows of the revocation", s.name, s.device.name)
	}
	m.device = s.device
	if to.Direct.IsValid() {
		s.toDevice(m, to.Direct, to.DirectLocal)
	}
	switch proxy := s.gateway(to.Proxy); {
	case proxy == nil:
		s.toDevice(m, to.Addr, to.Local)
	case to.Direct.IsValid() && m.kind != transportMessage:
		s.later(100*time.Millisecond, func() {
			if s.pending == m.key {
				s.send(m, route{Route: to.plain()})
			} else if s.next != nil && s.next.simKey == m.key {
				s.respond(route{Route: to.plain()})
			}
		})
	default:
		from := s.id
		s.datagram(s.host, proxy, func(p *simGateway) { p.passToDevice(from, m, to.plain(), true) })
	}
}

// seal sends a transport message, and checks that its counter has never been used.
func (s *session) seal(k *keypair, ping bool, to route) {
	if s.paused || !s.usable(k) || s.fenced() {
		return
	}
	// In the step that ends a transfer, the buffered packets are still sent.
	if d := s.core.peek(s.device.key); d.phase == Passive && s.unreported == 0 && d.history[len(d.history)-1].at < s.wall().UnixMilli() {
		s.failf("the engine of %s sends to %s, although another gateway has claimed the device", s.name, s.device.name)
	}
	counter := k.next
	k.next++
	if slices.ContainsFunc(k.used, func(run [2]uint64) bool { return run[0] <= counter && counter <= run[1] }) {
		s.failf("%s uses counter %#x of key %d again", s.name, counter, k.index)
	}
	if i := slices.IndexFunc(k.used, func(run [2]uint64) bool { return run[1]+1 == counter }); i >= 0 {
		k.used[i][1] = counter
	} else {
		k.used = append(k.used, [2]uint64{counter, counter})
	}
	m := message{kind: transportMessage, key: k.simKey, counter: counter, ping: ping}
	if ping {
		m.networks = s.answeringNetworks()
	}
	s.send(m, to)
}

func (s *session) keepalive() {
	if k := s.previous; k != nil && k.imported && !k.confirmed {
		s.seal(k, false, s.endpoint)
	}
	s.seal(s.current, false, s.endpoint)
}

// answerPing sends the answer to a ping, or passes it to the device's successor.
func (s *session) answerPing() {
	if s.transferred {
		s.forward(s.device)
		return
	}
	s.seal(s.current, true, s.endpoint)
	if k := s.current; !s.usable(k) || (k.initiator && s.now.Sub(k.born) > vpn.RekeyAfterTime) {
		s.requestHandshake()
	}
	if !s.unanswered {
		s.unanswered = true
		s.later(15*time.Second, s.checkAnswered)
	}
}

func (s *session) checkAnswered() {
	if s.now.Sub(s.heard) >= 14*time.Second {
		s.requestHandshake()
	}
	s.unanswered = s.device.record.Endpoint != "" // a server in the LAN keeps sending to such a device
	if s.unanswered {
		s.later(15*time.Second, s.checkAnswered)
	}
}

func (s *session) mayInitiate() bool {
	if s.paused {
		return false
	}
	return !s.partition.Split || s.now.Sub(s.heard) <= 2*time.Second || !s.usable(s.current) || (s.current.imported && !s.defersRenewal())
}

func (s *session) defersRenewal() bool {
	return s.partition.Outranked && s.current.confirmed && s.now.Sub(s.heard) > 300*time.Millisecond
}

func (s *session) requestHandshake() {
	if s.now.Sub(s.sentHandshake) >= vpn.RekeyTimeout && s.mayInitiate() {
		s.attempts = 0
		s.queueInitiation(s.wall())
	}
}

// handshake applies a Handshake.
func (g *simGateway) handshake(d *simDevice, h Handshake) {
	s := g.devices[d.n].session
	switch {
	case h.Mode < Rehandshake:
		s = g.sessionOf(d)
		s.unpause()
		g.notifyEngine(func() { g.enqueue(outgoingQueue, func() { s.requestInitiate(h) }) })
	case s == nil || s.paused || !s.endpoint.Addr.IsValid():
	case h.Mode == Renew:
		g.notifyEngine(s.requestHandshake)
	case h.Mode == Recheck:
		s.sendInitiation(time.Time{}, s.endpoint)
	case g.now.Sub(s.sentHandshake) >= 500*time.Millisecond:
		s.attempts = 0
		s.sentHandshake = g.now
		g.notifyEngine(func() { s.queueInitiation(g.wall().Add(h.Lead)) })
	}
}

func (s *session) requestInitiate(h Handshake) {
	to := s.routeOf(s.device, h.Route)
	switch recent := h.Mode != InitiateNow && s.now.Sub(s.sentHandshake) < vpn.RekeyTimeout; {
	case s.ended || s.paused || !to.Addr.IsValid():
	case !s.lookup():
		s.end(true)
	case !recent || s.target.plain() != to.plain():
		s.target = to
		s.established = true
		s.attempts = 0
		if h.Mode == InitiateOnce {
			s.attempts = maxRetransmissions
		}
		s.initiate(s.wall())
	}
}

func (s *session) queueInitiation(date time.Time) {
	if s.queued {
		return
	}
	s.queued = true
	s.enqueue(outgoingQueue, func() {
		s.queued = false
		s.initiate(latest(date, s.wall()))
	})
}

// maxRetransmissions is how often WireGuard repeats an initiation: every 5 s for 90 s.
const maxRetransmissions = 18

// initiate sends an initiation, and retransmits it.
func (s *session) initiate(date time.Time) {
	if s.ended || s.paused {
		return
	}
	if !s.lookup() {
		s.end(true)
		return
	}
	const spacing = 60 * time.Millisecond
	if keys, next := s.current, s.nextInitiation; s.now.Before(next) {
		s.sentHandshake = next.Add(-spacing)
		s.later(next.Sub(s.now), func() {
			if s.current == keys && s.nextInitiation.Equal(next) {
				s.initiate(latest(date, s.wall()))
			}
		})
		return
	}
	s.nextInitiation = s.now.Add(spacing)
	began := s.now
	wait := vpn.RekeyTimeout + s.jitter(333*time.Millisecond)
	s.sentHandshake = began
	if s.fenced() {
		s.attempts--
		wait = 100 * time.Millisecond
	} else {
		s.sendInitiation(date, cmp.Or(s.target, s.endpoint))
	}
	s.later(wait, func() {
		switch {
		case !s.sentHandshake.Equal(began) || s.paused || (s.current != nil && !s.current.born.Before(began)):
		case s.attempts < maxRetransmissions:
			s.attempts++
			s.queueInitiation(s.wall())
		case s.endpoint.Addr.IsValid():
			s.pending = nil
			s.target = route{}
		default:
			s.end(false)
		}
	})
}

func (s *session) sendInitiation(date time.Time, to route) {
	s.sent = latest(date, s.sent.Add(time.Millisecond))
	s.pending = s.newKey()
	m := message{kind: initiationMessage, key: s.pending, stamp: s.sent}
	if !date.IsZero() { // Recheck reports no event
		s.step(SessionEvent(s.event(vpn.Initiating, to)))
	}
	s.traffic.Initiations++
	s.counts["initiations"]++
	s.spend(costOfInitiation)
	if s.candidate.Addr.IsValid() {
		s.send(m, s.candidate)
	}
	s.send(m, to)
}

// receive handles a datagram from a device.
func (g *simGateway) receive(m message, from vpn.Route) {
	s := g.devices[m.device.n].session
	switch {
	case m.backup:
		g.receiveBackup(m, from.Addr)
	case m.kind == initiationMessage:
		queue := g.queueFor(m.device, from.Addr)
		g.enqueueFrom(from.Addr, queue, func() { g.handleInitiation(m, route{Route: from}, false) })
	case s != nil && s.awaits(m):
		s.open(m, from, false)
	case g.passToServing(m, from):
		g.traffic.Unknown++
	case m.kind == responseMessage:
		g.notify(UnknownResponse(from.Addr))
	default:
		g.traffic.Unknown++
		g.notify(Misrouted{Index: m.key.index, From: from, Message: g.encode(m)})
	}
}

func (s *session) keypairOf(m message) *keypair {
	for _, k := range []*keypair{s.current, s.previous, s.next} {
		if s.usable(k) && k.simKey == m.key {
			return k
		}
	}
	return nil
}

func (s *session) awaits(m message) bool {
	if m.kind == responseMessage {
		return s.pending == m.key
	}
	return s.keypairOf(m) != nil
}

func (g *simGateway) handleInitiation(m message, from route, injected bool) {
	g.traffic.Received++
	if !injected {
		g.spend(costOfOpening)
	}
	s := cmp.Or(g.devices[m.device.n].session, &session{simGateway: g, device: m.device})
	if !s.lookup() || !m.stamp.After(s.received) || !from.Addr.IsValid() {
		return
	}
	if (!injected && g.step(Initiation{m.device.key, from.Route, g.encode(m)}) == nil) || g.fenced() {
		return
	}
	s = g.sessionOf(m.device)
	s.received = m.stamp
	s.sentHandshake = g.now
	s.next, s.previous = &keypair{simKey: m.key}, nil
	s.expireLater()
	e := s.event(vpn.Answered, from)
	e.Initiator = false
	g.notify(SessionEvent(e))
	s.response = &unconfirmedResponse{sent: g.now, ports: []uint16{0}}
	if injected && (from.Proxy == vpn.PartnerID{} || from.Direct.IsValid()) {
		s.response.ports[0] = cmp.Or(from.Direct, from.Addr).Port()
	}
	s.respond(from)
}

// respond computes and sends a response, or another copy of it.
func (s *session) respond(to route) {
	s.counts["responses"]++
	s.spend(costOfResponse)
	s.send(message{kind: responseMessage, key: s.next.simKey}, to)
}

func (s *session) repeatResponse(to vpn.Route) {
	const repeatWait = 40 * time.Millisecond
	const maxCopies = 4
	r := s.response
	k := s.next
	if k == nil || len(r.ports) >= maxCopies {
		return
	}
	var wait time.Duration
	overtaken := s.devices[s.device.n].backup.current.created.After(r.sent)
	if slices.Contains(r.ports, 0) || (slices.Contains(r.ports, to.Addr.Port()) && !overtaken) {
		wait = repeatWait
	}
	r.requests++
	request := r.requests
	s.later(wait, func() {
		if s.next == k && r.requests == request && s.now.Sub(k.born) < vpn.RekeyTimeout {
			r.sent = s.now
			r.ports = append(r.ports, to.Addr.Port())
			s.respond(route{Route: to})
		}
	})
}

// expireLater ends the session if it gets no newer keys.
func (s *session) expireLater() {
	newest := cmp.Or(s.next, s.current)
	for _, life := range []time.Duration{vpn.RejectAfterTime, sessionLife} {
		s.later(newest.born.Add(life).Sub(s.now), func() {
			if cmp.Or(s.next, s.current) == newest && (life == sessionLife || s.paused || !s.endpoint.Addr.IsValid()) {
				s.end(false)
			}
		})
	}
}

// open handles a response or a transport message for which the session has the keys. An injected message does not change the route.
func (s *session) open(m message, from vpn.Route, injected bool) {
	if m.kind == responseMessage {
		s.enqueue(priorityQueue, func() { s.handleResponse(m, from) })
		return
	}
	k := s.keypairOf(m)
	if !k.accepts(m.counter) {
		return
	}
	s.traffic.Received++
	s.confirmKeypair(k, from)
	if at := s.endpoint; at.plain() != from || (at.Direct.IsValid() && !s.now.Before(at.trialEnd)) {
		s.endpointChanged(k, from, injected && at.Addr.IsValid())
	}
	s.heard = s.now
	s.reportHeard()
	if m.ping {
		s.lastPing = s.now
		s.answerPing()
	}
}

func (s *session) handleResponse(m message, from vpn.Route) {
	if s.ended || !s.awaits(m) {
		return
	}
	s.spend(costOfFinishing)
	s.traffic.Received++
	s.sendLastKeepalive(from)
	s.previous, s.current = cmp.Or(s.next, s.current), &keypair{simKey: m.key, initiator: true, confirmed: true}
	s.pending, s.next = nil, nil
	s.heard = s.now
	s.expireLater()
	s.markConfirmed(from)
	s.keepalive()
}

func (s *session) sendLastKeepalive(to vpn.Route) {
	if s.current != nil && s.current.imported {
		s.seal(s.current, false, route{Route: to})
	}
}

func (s *session) confirmKeypair(k *keypair, from vpn.Route) {
	switch {
	case k == s.next:
		s.sendLastKeepalive(from)
		s.previous, s.current, s.next = s.current, k, nil
		k.confirmed = true
		s.markConfirmed(from)
	case k.imported && !k.confirmed && s.current.imported && (!s.endpoint.Addr.IsValid() || s.endpoint.leadsTo(from.Addr)):
		s.current.confirmed = true
		cmp.Or(s.previous, k).confirmed = true
		s.endpoint = route{Route: from}
		e := s.event(vpn.Confirmed, s.endpoint)
		e.Imported = true
		s.notify(SessionEvent(e))
	}
}

func (s *session) markConfirmed(from vpn.Route) {
	s.endpoint = route{Route: from}
	s.target, s.candidate = route{}, route{}
	s.established = true
	if s.device.record.Endpoint != "" && !s.unanswered {
		s.checkAnswered()
	}
	s.unpause()
	s.notify(SessionEvent(s.event(vpn.Confirmed, s.endpoint)))
}

func (s *session) endpointChanged(k *keypair, from vpn.Route, injected bool) {
	at := s.endpoint
	switch {
	case injected && at.Addr == from.Addr:
	case k.imported && at.Addr.IsValid() && !at.leadsTo(from.Addr):
		if s.current.imported && (s.candidate.Route != from || s.now.Sub(s.sentHandshake) >= time.Second) {
			s.candidate = route{Route: from}
			s.sentHandshake = time.Time{}
			s.requestHandshake()
		}
	case k.imported || !injected:
		s.moveEndpoint(route{Route: from})
		if s.target.Addr.IsValid() && at.Addr != from.Addr && !s.target.leadsTo(from.Addr) {
			s.target = route{}
			s.sentHandshake = time.Time{}
			s.requestHandshake()
		}
	}
	if injected && at.Addr != from.Addr {
		s.keepalive()
	}
}

func (s *session) moveEndpoint(to route) {
	was := s.endpoint
	s.endpoint = to
	if was.Addr.IsValid() && was.plain() != to.plain() {
		s.notify(SessionEvent(s.event(vpn.Roamed, to)))
	}
}

func (s *session) pause(grace time.Duration) {
	s.paused = true
	s.target = route{}
	s.pending = nil
	s.reportFrom = s.now.Add(grace)
}

func (s *session) unpause() {
	s.paused = false
	s.transferred = false
	s.reportFrom = time.Time{}
}

func (s *session) reportHeard() {
	if s.reportFrom.IsZero() || s.now.Before(s.reportFrom) {
		return
	}
	s.reportFrom = time.Time{}
	if s.transferred {
		s.reportFrom = s.now.Add(100 * time.Millisecond)
	}
	s.notify(SessionEvent(s.event(vpn.HeardWhilePaused, s.endpoint)))
}

// export returns nil if the session cannot be exported.
func (g *simGateway) export(d *simDevice, to uint64, final bool) *export {
	s := g.devices[d.n].session
	if s == nil || (s.paused && !s.transferred) || !g.usable(s.current) {
		return nil
	}
	busy := func(k *simKey) bool { return k != nil && g.now.Sub(k.born) < time.Second }
	if final && (busy(s.pending) || (s.next != nil && busy(s.next.simKey)) || g.unreported > 0) {
		return nil
	}
	e := &export{to: to, at: s.endpoint.Addr}
	for _, k := range []*keypair{s.current, s.previous} {
		if !g.usable(k) || k.born.After(s.current.born) {
			continue
		}
		if counters, ok := k.counters.Subrange(k.exports + 1); ok {
			k.exports++
			g.raiseLimit(d, k)
			e.keys = append(e.keys, keypair{
				simKey:    k.simKey,
				window:    k.window,
				counters:  counters,
				next:      counters.Start(),
				initiator: k.initiator,
				imported:  true,
			})
		} else if k == s.current {
			g.notifyEngine(s.requestHandshake)
			return nil
		}
	}
	if final {
		s.pause(200 * time.Millisecond)
		s.transferred = true
	}
	s.successor = to
	return e
}

func (g *simGateway) raiseLimit(d *simDevice, k *keypair) {
	e := &g.devices[d.n]
	if e.limits == nil {
		e.limits = map[*simKey]uint64{}
	}
	e.limits[k.simKey] = max(e.limits[k.simKey], k.counters.End())
}

func (g *simGateway) importSession(d *simDevice, e *export) bool {
	overlaps := func(k keypair) bool { return k.counters.Start() < g.devices[d.n].limits[k.simKey] }
	if e.to != g.incarnation || g.revoked[d.n] || overlaps(e.keys[0]) {
		return false
	}
	e.keys = slices.DeleteFunc(e.keys, overlaps)
	for i := range e.keys {
		g.raiseLimit(d, &e.keys[i])
	}
	g.devices[d.n].imported = e
	return true
}

func (g *simGateway) takeOver(d *simDevice, to vpn.Route) bool {
	e := g.devices[d.n].imported
	g.devices[d.n].imported = nil
	if e == nil || g.revoked[d.n] || !g.usable(&e.keys[0]) {
		return false
	}
	s := g.sessionOf(d)
	all := slices.DeleteFunc([]*keypair{s.current, s.previous}, func(old *keypair) bool {
		return old == nil || slices.ContainsFunc(e.keys, func(k keypair) bool { return k.simKey == old.simKey })
	})
	for i := range e.keys {
		all = append(all, &e.keys[i])
	}
	slices.SortStableFunc(all, func(a, b *keypair) int { return b.born.Compare(a.born) })
	s.current, s.previous = all[0], append(all, nil)[1]
	if s.current.imported || !s.endpoint.Addr.IsValid() {
		to.Addr = cmp.Or(to.Addr, e.at)
		s.endpoint = cmp.Or(g.routeOf(d, to), s.endpoint)
		s.target, s.candidate = route{}, route{}
	}
	s.unpause()
	s.established = true
	s.heard = g.now
	s.expireLater()
	s.renewLater()
	s.keepalive()
	return true
}

func (s *session) renewLater() {
	k := s.current
	s.later(vpn.MinRenewal+s.jitter(2*time.Second), func() {
		switch {
		case s.current != k || !k.imported || s.pending != nil:
		case s.mayInitiate() && !s.defersRenewal() && s.now.Sub(s.sentHandshake) >= vpn.RekeyTimeout:
			s.requestHandshake()
		default:
			s.renewLater()
		}
	})
}

// simChannel is an open proxy channel.
type simChannel struct {
	vpn.Channel
	needed time.Time
}

func (g *simGateway) channel(c vpn.Channel) *simChannel {
	if i := slices.IndexFunc(g.channels, func(open simChannel) bool { return open.Channel == c }); i >= 0 {
		return &g.channels[i]
	}
	return nil
}

func (g *simGateway) openChannel(c vpn.Channel) {
	g.channels = append(slices.DeleteFunc(g.channels, func(open simChannel) bool { return open.Channel == c }), simChannel{c, g.now})
}

func (g *simGateway) reviewChannels() {
	for i, c := range g.channels {
		if g.core.UsesChannel(c.Channel) {
			g.channels[i].needed = g.now
		}
	}
	g.channels = slices.DeleteFunc(g.channels, func(c simChannel) bool {
		age := g.now.Sub(c.needed)
		return age >= vpn.RekeyTimeout+3*time.Second || (c.AtProxy && age >= vpn.RekeyTimeout)
	})
}

// passToServing forwards a message on the proxy channels of its source, and reports whether there are any.
func (g *simGateway) passToServing(m message, from vpn.Route) (passed bool) {
	for _, c := range g.channels {
		if !c.AtProxy || c.Addr != from.Addr {
			continue
		}
		via := vpn.Route{Addr: c.Addr, Local: c.Local, Proxy: g.id}
		passed = true
		if !g.fenced() {
			g.datagram(g.host, g.gateway(c.Partner), func(serving *simGateway) {
				if s := serving.devices[m.device.n].session; s != nil && s.awaits(m) && serving.routeOf(m.device, via).Addr.IsValid() {
					s.open(m, via, false)
				}
			})
		}
	}
	return passed
}

// passToDevice forwards a serving gateway's message. A message that has overtaken the request for its channel may wait.
func (g *simGateway) passToDevice(serving gateway.ID, m message, to vpn.Route, mayWait bool) {
	open := g.channel(vpn.Channel{Device: m.device.key, Addr: to.Addr, Local: to.Local, Partner: serving, AtProxy: true}) != nil
	if open && !g.fenced() {
		g.toDevice(m, to.Addr, to.Local)
	} else if mayWait {
		g.later(30*time.Millisecond, func() { g.passToDevice(serving, m, to, false) })
	}
}
