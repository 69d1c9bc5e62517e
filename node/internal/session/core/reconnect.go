package core

import (
	"maps"
	"slices"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/node/internal/peers"
	"gatemesh/node/internal/session/core/split"
	"gatemesh/vpn"
)

// The session table is lost when all gateways stop. A running device then keeps using its old keys for 15 s, and keeps
// sending to its last gateway, which may never return. So every gateway stores the route of each connected device, and
// initiates handshakes on these routes when it starts. A backup has no routes, so a restored gateway waits for the
// devices.
const (
	// A device gets quickReconnects initiations, dialRetry apart, and then slowReconnects, slowDialRetry apart. The
	// later ones are for a site whose uplink takes longer to boot than its gateway.
	quickReconnects = 10
	slowReconnects  = 10

	foreignTested = 1 + peerTestGrowth // devices in the first two attempts of a peer test
)

// reconnection contacts the devices that were connected before this gateway started, and of which no running gateway
// knows. Each attempt has up to three stages: it waits for the absent gateways to link, tests with one device whether
// they are running, and sends.
type reconnection struct {
	routes  map[model.Key]model.LastRoute // of the devices that are still to be contacted
	end     time.Time                     // in case this gateway never may dial
	attempt int
	// a peer test has shown that no absent gateway serves the devices
	trusted bool

	waited bool                // the first stage has begun
	test   *peerTest           // nil outside the second stage
	rows   []placement.Session // the devices that this attempt has yet to contact, each with the route to use
}

func (c *Core) startReconnection(routes map[model.Key]model.LastRoute) {
	c.reconnection = &reconnection{routes: routes, end: c.now.Add(2 * sessionLife)}
	c.setTimer(timerReconnect, 0)
}

// advanceReconnection takes the next step of the current attempt.
func (c *Core) advanceReconnection() {
	r := c.reconnection
	switch {
	case r.test != nil:
		c.testAbsent(r)
	case len(r.rows) > 0:
		c.contact(r)
	case r.waited:
		c.beginContact(r)
	default:
		maps.DeleteFunc(r.routes, func(k model.Key, _ model.LastRoute) bool { return !c.mustContact(r, k) })
		if len(r.routes) == 0 || r.attempt == quickReconnects+slowReconnects || c.now.After(r.end) {
			c.reconnection = nil
		} else if c.mayDial() {
			c.beginContact(r)
		} else {
			c.setTimer(timerReconnect, dialInterval)
		}
	}
}

func (c *Core) endAttempt(r *reconnection) {
	r.rows = nil
	r.attempt++
	if r.attempt < quickReconnects {
		c.setTimer(timerReconnect, dialRetry)
	} else {
		c.setTimer(timerReconnect, slowDialRetry)
	}
}

// mustContact reports whether a device is still to be contacted. A device with an endpoint in the session table is not:
// it is connected, or its successors are contacting it, or its session has ended meanwhile. The exception is a device
// that lost its session for lack of this gateway. The other gateways' attempts may have left that device with an
// endpoint that it cannot use.
func (c *Core) mustContact(r *reconnection, k model.Key) bool {
	row, _ := c.table.Latest(k)
	if row.Endpoint.IsValid() && !c.lostWithoutSelf(row) {
		return false
	}
	if _, allowed := c.read.Device(k); !allowed {
		return false
	}
	route := r.routes[k]
	if !route.Endpoint.IsValid() || vpn.IsStream(route.Endpoint) { // only the device can open a TCP connection
		return false
	}
	return c.world.Wall.Sub(route.Handshake) < connectionLife
}

// lostWithoutSelf reports whether the row's session has expired because no gateway reached the device, or because this
// gateway was its proxy.
func (c *Core) lostWithoutSelf(row placement.Session) bool {
	if !row.Released || c.world.Wall.Sub(row.Handshake) <= vpn.RejectAfterTime {
		return false
	}
	return row.Withdrawn() || row.Proxy == c.self
}

// beginContact waits for the gateways that have not synced with this gateway. If such a gateway refuses the link, the
// attempt ends, because it would take devices from that gateway. If the absent gateways are not the minority, they may be
// serving the devices, so a peer test comes first.
func (c *Core) beginContact(r *reconnection) {
	absent := 0
	for _, a := range c.world.Settings.Admissions {
		if a.ID != c.self && c.world.Peers.Of(a.ID).Presence != peers.Up {
			absent++
		}
	}
	if absent > 0 && !r.waited {
		r.waited = true
		c.setTimer(timerReconnect, absenceWait)
		return
	}
	r.waited = false
	if c.mayDial() && len(c.incompatible()) == 0 {
		r.rows = c.toContact(r)
	}
	switch majority := 2*absent < len(c.world.Settings.Admissions); {
	case len(r.rows) == 0:
		c.endAttempt(r)
	case majority || r.trusted:
		c.startContact(r)
	default:
		r.test = c.newAbsenceTest(r)
		c.testAbsent(r)
	}
}

// toContact returns the devices that this gateway contacts in the current attempt, each with the route to use.
func (c *Core) toContact(r *reconnection) (rows []placement.Session) {
	candidates := c.servingCandidates()
	for _, k := range slices.SortedFunc(maps.Keys(r.routes), compareKeys) {
		last := r.routes[k]
		row := placement.Session{Device: k, Gateway: last.Entry, Endpoint: last.Endpoint, Local: last.Local}
		route := vpn.Route{Addr: last.Endpoint, Local: last.Local}
		switch {
		case !c.mustContact(r, k):
			continue
		// if the balancer has dropped the flow, an initiation would lead the device past the balancer
		case c.isBalanced(row):
			continue
		case c.reconnectInitiator(row, candidates, r.attempt) != c.self:
			continue
		case c.entryOf(row) != c.self:
			route = c.directTo(row, c.addressOf(k, last.Endpoint))
		}
		rows = append(rows, placement.Session{Device: k, Gateway: c.self, Endpoint: route.Addr, Local: route.Local})
	}
	// each peer test tries other devices
	c.rnd.Shuffle(len(rows), func(i, j int) { rows[i], rows[j] = rows[j], rows[i] })
	return rows
}

// reconnectInitiator returns the candidate that contacts the row's device in the given attempt, or zero if no candidate
// can. The device's router is most likely to admit the entry gateway, and next the backup gateways. From the third
// attempt on the candidates take turns, because their stored routes may differ.
func (c *Core) reconnectInitiator(row placement.Session, candidates []placement.Candidate, attempt int) gateway.ID {
	entry := c.entryOf(row)
	ranked := placement.Successors(row.Device, gateway.ID{}, candidates)
	ranked = slices.DeleteFunc(ranked, func(n gateway.ID) bool { return n != entry && !c.maySendDirectly(n, row) })
	if len(ranked) == 0 {
		return gateway.ID{}
	}
	placement.Prefer(ranked, func(n gateway.ID) bool { return c.hasBackupPeer(row.Device, n) })
	placement.Prefer(ranked, func(n gateway.ID) bool { return n == entry })
	return ranked[max(attempt-1, 0)%len(ranked)]
}

// newAbsenceTest returns a peer test with the devices of an attempt. It tries a few devices of other gateways first,
// because a device that no other gateway can reach would stay in any case. But this gateway's own devices are more
// likely to respond.
func (c *Core) newAbsenceTest(r *reconnection) *peerTest {
	var own, foreign []placement.Session
	for _, row := range r.rows {
		if r.routes[row.Device].Entry == c.self {
			own = append(own, row)
		} else {
			foreign = append(foreign, row)
		}
	}
	n := min(len(foreign), foreignTested)
	return &peerTest{began: c.now, waiting: slices.Concat(foreign[:n], own, foreign[n:])}
}

// testAbsent advances the peer test. If an absent gateway takes a device back, the reconnection ends.
func (c *Core) testAbsent(r *reconnection) {
	t := r.test
	result := c.advancePeerTest(t)
	if result == split.NoResult {
		c.setTimer(timerReconnect, failoverInterval)
		return
	}
	r.test = nil
	r.trusted = result == split.Passed
	if r.trusted {
		c.startContact(r)
		return
	}
	if result == split.TakenBack {
		c.log.Warn(takenBackWarning)
		clear(r.routes)
	}
	c.endTestHandshakes(t.initiated, false)
	c.endAttempt(r)
}

func (c *Core) startContact(r *reconnection) {
	if r.attempt == 0 {
		c.log.Info("contacting the devices that were connected before the start", "devices", len(r.rows))
	}
	c.contact(r)
}

// contact sends one initiation to each of the next devices. An attempt that it ends early still counts, so that the
// gateways' turns stay in step.
func (c *Core) contact(r *reconnection) {
	if own := &c.world.Own; own.Evacuates() || own.Full || !c.ready() { // it could not keep the devices
		r.rows = nil
	}
	// The devices' own initiations are queued, as after a power cut. They would get half of the CPU time, and expire.
	if c.anyBacklog() {
		r.rows = nil
	}
	n := min(len(r.rows), dialBatch)
	for _, row := range r.rows[:n] {
		if c.mustContact(r, row.Device) {
			c.dialUnserved(c.device(row.Device), Restarted, vpn.Route{Addr: row.Endpoint, Local: row.Local})
		}
	}
	r.rows = r.rows[n:]
	if len(r.rows) > 0 {
		c.setTimer(timerReconnect, reconnectInterval)
	} else {
		c.endAttempt(r)
	}
}
