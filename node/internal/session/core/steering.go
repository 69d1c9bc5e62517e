package core

import (
	"cmp"
	"net/netip"
	"slices"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/vpn"
)

// steering is the state of the choice of gateways for new sessions.
type steering struct {
	placer   *placement.Placer
	pending  int                // number of devices with a steeredBy
	overflow placement.Overflow // of this gateway's site
}

// ForHeartbeat returns the number of unconfirmed handshakes at this gateway, and the Overflow of its site.
func (c *Core) ForHeartbeat() (pending int, overflow placement.Overflow) {
	return c.steering.pending, c.steering.overflow
}

// SteeringOutcome is what became of an initiation.
type SteeringOutcome uint8

// The values of SteeringOutcome.
const (
	AnsweredHere SteeringOutcome = iota
	PassedOn                     // the caller of Step reports this outcome, once it has sent a [SendInitiation]
	NotPassedOn                  // the message could not be sent, so this gateway answers
	Returned                     // follows PassedOn: the other gateway could not answer, so this gateway does
)

// decision records the gateway to which a device's last initiation was steered.
type decision struct {
	target gateway.ID
	// term of the device's row at the time of the decision; a greater term shows that the target responded
	term uint64
	from netip.AddrPort // source address of the last initiation
	at   time.Time      // time of the last initiation
}

// lastDecision returns the decision that still applies, or nil.
func (d *device) lastDecision(now time.Time) *decision {
	if d.decision == nil || now.Sub(d.decision.at) > decisionTTL {
		return nil
	}
	return d.decision
}

// underWay reports whether an initiation from the device has just arrived here. This gateway should then not initiate a
// handshake itself, because that would cancel the device's handshake.
func (c *Core) underWay(d *device) bool {
	return d.decision != nil && c.now.Sub(d.decision.at) < retryGap
}

// steer decides which gateway responds to an initiation that a device has sent to this gateway.
func (c *Core) steer(in Initiation) {
	if c.policy().Muted { // the initiation ends the isolation
		c.partition.evidence.Device = true
		c.observe()
	}
	c.reviewBurst()
	target := c.responder(c.device(in.Device), in.From)
	if target == c.self {
		c.emit(Respond{})
		c.emit(Steered{in.Device, target, AnsweredHere})
		return
	}
	c.countSteered(target)
	c.emit(SendInitiation{Initiation: in, To: target, Proxy: c.canProxy(target) && zoneless(in.From)})
}

// responder returns the gateway that responds to an initiation, and remembers the decision. The first matching rule
// applies:
//
//	transferred, successor accepts devices ──────────► the successor
//	served by this gateway, need not move to active ─► here
//	passed on, retried, and the target was silent ───► here
//	passed on, target accepts devices ───────────────► the same target
//	answered here, no other serving gateway since ───► here
//	serving gateway accepts devices, need not move ──► the serving gateway
//	otherwise ───────────────────────────────────────► by the policy
func (c *Core) responder(d *device, from vpn.Route) gateway.ID {
	serving, served := c.table.Serving(d.key)
	last := c.latestAt(d.key, from.Addr, c.self, from.Local)
	accepts := func(n gateway.ID) bool {
		switch {
		case !c.peerTakes(n):
			return false
		case c.canProxy(n):
			return true
		case c.nonRoaming(last): // it would ignore a direct response
			return false
		case c.mayAnswerDirectly(n, last, from.Addr):
			return true
		}
		return !placement.ActiveHasRoom(c.ownLoad(), nil) // the last resort
	}
	if d.phase == Transferred && accepts(d.move.to) {
		return d.move.to
	}
	toActive := served && c.shouldMoveToActive(serving.Gateway)
	if served && serving.Gateway == c.self && !toActive {
		return c.self
	}
	elsewhere := served && serving.Gateway != c.self && accepts(serving.Gateway)
	next := decision{target: c.self, term: serving.Term}
	was := d.lastDecision(c.now)
	overtaken := was != nil && elsewhere && serving.Term > was.term
	switch {
	case was != nil && was.target != c.self && accepts(was.target):
		if c.now.Sub(was.at) < retryGap { // a duplicate
			next = *was
		} else if serving.Gateway == was.target && serving.Term > was.term {
			next.target = was.target
		}
	case was != nil && was.target == c.self && !overtaken:
		next = *was
	case elsewhere && !toActive && !c.comesHome(d.key, serving.Gateway):
		next.target = serving.Gateway
	default:
		next.target = c.placeReachably(d, last, from.Addr)
	}
	c.decide(d, next.target, next.term, from.Addr)
	return next.target
}

func (c *Core) decide(d *device, target gateway.ID, term uint64, from netip.AddrPort) {
	d.decision = &decision{target, term, from, c.now}
	if target == c.self {
		c.startPending(d, c.self)
	}
}

// onNotSent lets this gateway respond to an initiation that it could not pass on.
func (c *Core) onNotSent(in NotSent) {
	c.decide(c.device(in.Device), c.self, c.rowOf(in.Device).Term, in.From.Addr)
	c.emit(Respond{})
	c.emit(Steered{in.Device, c.self, NotPassedOn})
}

// onSteered responds to an initiation that another gateway has passed on or returned, or returns the initiation to that
// gateway.
func (c *Core) onSteered(in SteeredInitiation) {
	if e := c.estimate(c.world.Peers.Of(in.Sender)); e != nil && in.Load > 0 {
		e.SetTotal(c.now, in.Load)
	}
	switch {
	case in.Returned:
		c.decide(c.device(in.Device), c.self, c.rowOf(in.Device).Term, in.From.Addr)
		c.emit(Steered{in.Device, c.self, Returned})
	case !c.canServe(in.Device):
		c.emit(SendInitiation{Initiation: in.Initiation, To: in.Sender, Returned: true})
		return
	default:
		c.startPending(c.device(in.Device), in.Sender)
		in.From = c.answerRoute(in)
	}
	c.emit(Inject(in.Initiation))
}

// canServe reports whether this gateway can accept a device that another gateway has steered here.
func (c *Core) canServe(k model.Key) bool {
	if record, _ := c.read.Device(k); record == nil || !c.ready() || c.peek(k).phase == Transferred {
		return false
	}
	own := &c.world.Own
	return c.rowOf(k).Gateway == c.self || (own.Sessions < own.Capacity && own.Duty != Draining)
}

// startPending counts an unconfirmed handshake toward this gateway's load.
func (c *Core) startPending(d *device, steeredBy gateway.ID) {
	if d.steeredBy.IsZero() {
		c.steering.pending++
	}
	d.steeredBy = steeredBy
	c.setDeviceTimer(d, timerPending, pendingTTL)
}

func (c *Core) endPending(d *device) {
	if !d.steeredBy.IsZero() {
		c.steering.pending--
	}
	d.steeredBy = gateway.ID{}
	c.stop(&d.timers, timerPending)
}

// confirmPending ends a pending handshake that has become a session.
func (c *Core) confirmPending(d *device) {
	if c.wasSteered(d) {
		c.emit(CountSteered(d.steeredBy))
	}
	c.endPending(d)
}

// wasSteered reports whether another gateway has steered the device's pending handshake here.
func (c *Core) wasSteered(d *device) bool { return !d.steeredBy.IsZero() && d.steeredBy != c.self }

// shouldMoveToActive reports whether the serving gateway of a device is a standby gateway although an active gateway
// has room.
func (c *Core) shouldMoveToActive(serving gateway.ID) bool {
	standby := c.world.Own.Standby
	if serving != c.self {
		standby = c.world.Peers.Of(serving).Load.Standby
	}
	return standby && placement.ActiveHasRoom(c.ownLoad(), c.peerLoads())
}

// placeReachably is like place, but also checks that the chosen gateway can reach the device. If the chosen gateway may
// need this gateway as a proxy, and proxying is impossible or not worthwhile, the device stays here. It takes the
// device's latest row and the source address of the device's initiation.
func (c *Core) placeReachably(d *device, last placement.Session, from netip.AddrPort) gateway.ID {
	own := c.ownLoad()
	own.Sessions += c.steering.pending
	target, here := c.place(d, own)
	if here {
		return c.self
	}
	arrived := last
	arrived.Endpoint = from
	needsProxy := c.nonRoaming(last) || !c.addressWorks(target, arrived, c.hasBackupPeer(d.key, target))
	switch {
	case !c.ready() && needsProxy && !c.canProxy(target): // even a gateway that has stepped back is better than none
		return c.self
	case c.ready() && needsProxy && c.proxiesWell(target):
		if !c.isWorthProxying(d, last, own, target) {
			return c.self
		}
	case c.ready() && c.nonRoaming(last): // it can do without a good proxy only here
		return c.self
	case !c.proxiesWell(target) && placement.ActiveHasRoom(own, nil): // all depends on the direct response
		if !c.mayAnswerDirectly(target, last, from) {
			return c.self
		}
		if last.RoamingAt(from) != placement.Follows && !c.hasBackupPeer(d.key, target) { // its NAT may drop the response
			return c.self
		}
	}
	return target
}

// isWorthProxying reports whether a device should go to the target although this gateway must then be its proxy. It
// takes the device's latest row and this gateway's load.
func (c *Core) isWorthProxying(d *device, last placement.Session, own placement.Load, target gateway.ID) bool {
	loads := c.peerLoads()
	i := slices.IndexFunc(loads, func(l placement.Load) bool { return l.Node == target })
	if i < 0 {
		return false
	}
	if target == c.lastGateway(d.key) && c.world.Wall.Sub(last.Handshake) < proxiedConnectionLife {
		return true // its connections may still be open there
	}
	if preferred := c.preferred(d.key); preferred != nil && preferred(target) && !preferred(c.self) {
		return true
	}
	return placement.WorthProxying(own, loads[i])
}

// place chooses the gateway for a new device according to the policy. It prefers gateways for which the device has a
// NAT mapping. On a first connection the mappings are still opening, so place also prefers the backup gateways in the
// device's file.
func (c *Core) place(d *device, own placement.Load) (target gateway.ID, here bool) {
	open := c.liveMappings(d.key)
	if len(open) == 0 || c.now.Sub(c.mappings(d.key).since) < settleTime {
		backups := c.fileOf(d.key).Backups
		if len(backups) == 0 {
			open = nil // it is not known which mappings will still open, so prefer no gateway
		}
		for _, b := range backups {
			open = append(open, b.Node)
		}
	}
	reaches := func(n gateway.ID) bool { return len(open) == 0 || slices.Contains(open, n) }
	criteria := c.criteria(d.key, c.self, func(n gateway.ID) bool {
		return n == c.self || reaches(n) || c.proxiesWell(n)
	})
	if len(open) > 0 {
		criteria.Reaches = reaches
	}
	return c.steering.placer.Place(criteria, own, c.peerLoads(), c.rnd)
}

// criteria returns the placement criteria for a device that contacts the given entry gateway. The device's preference
// ranks first, then the entry gateway's site, then the gateways near the entry gateway, then the policy. All but the
// policy select only among the gateways in the "usable" group.
func (c *Core) criteria(k model.Key, entry gateway.ID, usable placement.Group) placement.Criteria {
	w := placement.Criteria{Policy: c.world.Settings.Policy, Last: c.lastGateway(k)}
	for _, in := range []placement.Group{c.preferred(k), c.world.Settings.siteOf(entry), c.nearTo(entry)} {
		if in != nil {
			w.Groups = append(w.Groups, func(n gateway.ID) bool { return in(n) && usable(n) })
		}
	}
	return w
}

// preferred returns the gateways that a device prefers, or nil if it has no preference.
func (c *Core) preferred(k model.Key) placement.Group {
	record, _ := c.read.Device(k)
	if record == nil {
		return nil
	}
	settings := c.world.Settings
	preference := settings.Preferences.Of(record)
	if preference == (model.Preference{}) {
		return nil
	}
	return func(n gateway.ID) bool { return preference.Includes(settings.Members[n]) }
}

// lastGateway returns the gateway at which a device's last session ended. It returns zero if there is none, or if the
// device's last handshake is too long ago.
func (c *Core) lastGateway(k model.Key) gateway.ID {
	row, _ := c.table.Latest(k)
	age := c.world.Wall.Sub(row.Handshake)
	if !row.Released || !row.Endpoint.IsValid() || age >= connectionLife {
		return gateway.ID{}
	}
	if age >= proxiedConnectionLife && row.Gateway != c.self && !c.mayLearn(k, row.Gateway) {
		return gateway.ID{}
	}
	return row.Gateway
}

// comesHome reports whether a device that initiates a handshake here should leave a serving gateway that is not nearby.
// This gateway itself must have room. Otherwise the device might hop between remote gateways with each handshake.
func (c *Core) comesHome(k model.Key, serving gateway.ID) bool {
	return !c.sharesLoadWith(serving) && c.preferred(k) == nil && placement.ActiveHasRoom(c.ownLoad(), nil)
}

// homeOf returns the gateway that determines a device's site. This is the gateway in the device's configuration file,
// or else the gateway at which the device connected, or else the device's last serving gateway.
func (c *Core) homeOf(row placement.Session) gateway.ID {
	return cmp.Or(c.fileOf(row.Device).Gateway, row.Home, row.Gateway)
}

// learnHome returns the Home of a device that has confirmed keys here. The "last" argument is the device's latest row.
// The home changes only if the device itself starts a new session.
func (c *Core) learnHome(d *device, e vpn.Event, last placement.Session) gateway.ID {
	switch {
	case last.Gateway == c.self && !last.Released: // the session goes on
		return last.Home
	case d.steeredBy.IsZero(), e.Initiator, e.Imported: // the device did not choose the gateway
		return last.Home
	case !c.fileOf(d.key).Gateway.IsZero(): // see homeOf
		return gateway.ID{}
	}
	return d.steeredBy
}
