package core

import (
	"cmp"
	"net/netip"
	"slices"
	"time"

	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/node/internal/peers"
	"gatemesh/vpn"
)

// sides compares the two sides of a possible partition. This side is this gateway and the peers that it hears. The
// other side is the unreachable gateways, which have stopped responding but may still be running. The comparison is not
// a quorum: each side serves any device that contacts it. It only keeps the sides from fighting over devices that reach
// both.
type sides struct {
	anyUnreachable bool
	hearsPeer      bool
	outranked      bool // the other side ranks higher; see also stayOutranked
	fewerNetworks  bool // outranked, because the other side has exits of more networks
	moreNetworks   bool // this side has exits of more networks
	smaller        bool // the other side has more gateways
	// the other side is larger, and this side does not have exits of more networks. Size alone decides whether a
	// takeover must wait for a peer test. Otherwise the death of a network's only exit would delay every takeover.
	outnumbered bool
	// the unreachable gateways rank higher, if those count too that failed long before the last
	outrankedByAll bool
}

// doubts reports whether this gateway needs evidence before it takes over the devices of the unreachable gateways.
func (s sides) doubts() bool { return s.anyUnreachable && (s.outranked || !s.hearsPeer) }

// rank is what the sides of a partition are compared by. It follows from the configuration and not from probes, so that
// both sides compute the same.
type rank struct {
	networks int // that have an exit on the side
	gateways int
	lowest   gateway.ID
}

// rankOf returns the rank of a side. Each element of exits has the gateways of one network.
func rankOf(side []gateway.ID, exits [][]gateway.ID) rank {
	r := rank{gateways: len(side)}
	if len(side) > 0 {
		r.lowest = slices.MinFunc(side, gateway.ID.Compare)
	}
	for _, via := range exits {
		if slices.ContainsFunc(via, func(id gateway.ID) bool { return slices.Contains(side, id) }) {
			r.networks++
		}
	}
	return r
}

// above reports whether r ranks higher: by networks, then by size, then by the lowest ID.
func (r rank) above(other rank) bool {
	return cmp.Or(
		cmp.Compare(r.networks, other.networks),
		cmp.Compare(r.gateways, other.gateways),
		other.lowest.Compare(r.lowest),
	) > 0
}

// membership is what the sides are computed from.
type membership struct {
	self         gateway.ID
	view         peers.View
	incompatible []gateway.ID   // the members that run, but cannot link; they are on the other side
	exits        [][]gateway.ID // see Settings
}

// sidesOf compares the sides and returns the unreachable gateways. The before argument lists the gateways that were
// unreachable last time. Such a gateway stays unreachable, even if it is alive again, until it has synced.
func sidesOf(m membership, before []gateway.ID, now time.Time) (s sides, unreachable []gateway.ID) {
	unreachable = slices.Clone(m.incompatible)
	var last time.Time
	for g := range m.view.All() {
		unsynced := g.Alive() && g.Presence != peers.Up
		missing := g.Unreachable() || (unsynced && slices.Contains(before, g.ID))
		if missing && !slices.Contains(m.incompatible, g.ID) {
			unreachable = append(unreachable, g.ID)
		}
		if g.Unreachable() && g.Since.After(last) {
			last = g.Since
		}
	}
	if len(unreachable) == 0 {
		return sides{}, nil
	}
	here := []gateway.ID{m.self}
	there := slices.Clone(m.incompatible)
	for g := range m.view.All() {
		switch isUnreachable := slices.Contains(unreachable, g.ID); {
		case slices.Contains(m.incompatible, g.ID):
		case !isUnreachable && isHeard(g, now):
			here = append(here, g.ID)
		case g.Alive(), g.Presence == peers.Discovered, isUnreachable && last.Sub(g.Since) < sameSplit:
			there = append(there, g.ID)
		}
	}
	own := rankOf(here, m.exits)
	other := rankOf(there, m.exits)
	return sides{
		anyUnreachable: true,
		hearsPeer:      len(here) > 1,
		outranked:      other.above(own),
		fewerNetworks:  other.networks > own.networks,
		moreNetworks:   own.networks > other.networks,
		smaller:        other.gateways > own.gateways,
		outnumbered:    other.gateways > own.gateways && other.networks >= own.networks,
		outrankedByAll: rankOf(unreachable, m.exits).above(own),
	}, unreachable
}

func isHeard(g peers.Gateway, now time.Time) bool { return g.Linked() && g.Silence(now) < heardWithin }

// partition is what this gateway knows about a possible network partition.
type partition struct {
	isolation
	sides
	unreachable []gateway.ID
	peerTest    peerTestResult // result for the next observation
	changed     time.Time      // when the unreachable list last changed
	failed      time.Time      // latest failure or stop among the gateways that are still down; zero: none is down
	vanished    time.Time      // like failed, but without the gateways that said goodbye
	network     time.Time      // see observation
	nonRoaming  bool           // see observation
	gaveWay     bool           // see stayOutranked
	awaited     bool           // while rejoining: a peer is linked to an unreachable gateway, so that gateway runs
	lacksExits  bool           // see Core.lacksExits; as of the last round of re-handshakes
	onlyGaveWay bool           // outranked for no other reason: this side ranks above the gateways that failed last

	started time.Time // start of this process
	peers   int       // number of other gateways in the store at that time
}

// observe updates p from the view. The device flag says whether a device was heard since the
// last call. The initiated flag says whether an initiation was sent since the last call.
func (p *partition) observe(m membership, device, initiated bool, now time.Time) {
	before := p.unreachable
	p.sides, p.unreachable = sidesOf(m, before, now)
	p.stayOutranked()
	s := observation{
		sides:      p.sides,
		device:     device,
		initiated:  initiated,
		network:    p.network,
		nonRoaming: p.nonRoaming,
		peerTest:   p.peerTest,
	}
	p.peerTest = peerTestOpen
	s.moreUnreachable = slices.ContainsFunc(p.unreachable, func(id gateway.ID) bool {
		return !slices.Contains(before, id)
	})
	s.fewerUnreachable = slices.ContainsFunc(before, func(id gateway.ID) bool {
		return !slices.Contains(p.unreachable, id)
	})
	if s.moreUnreachable || s.fewerUnreachable {
		p.changed = now
	}
	s.noneReturns = now.Sub(p.changed) >= rejoinQuiet && !p.awaited
	p.failed, p.vanished = p.lastFailures(m.view)
	p.isolation.observe(s, now)
}

// stayOutranked keeps a gateway outranked once it has given way to the other side, until enough gateways return or a
// peer test finds them dead. If the gateway loses a peer of its own side later, sidesOf counts only that peer, so that
// the peer's devices are taken over. But the other side may still run, and quick re-handshakes would then take the
// devices back and forth.
func (p *partition) stayOutranked() {
	behind := p.fewerNetworks || (p.outnumbered && (p.state == isolated || p.state == yielding))
	p.gaveWay = (p.gaveWay || behind) && p.outrankedByAll && p.peerTest != peerTestPassed
	p.onlyGaveWay = p.gaveWay && !p.outranked
	p.outranked = p.outranked || p.gaveWay
}

// lastFailures returns the values for p.failed and p.vanished.
func (p *partition) lastFailures(view peers.View) (failed, vanished time.Time) {
	var stopped time.Time
	listed := 0
	for g := range view.All() {
		if !g.Since.IsZero() {
			listed++
		}
		switch g.Presence {
		case peers.Absent, peers.Silent, peers.Refused:
			vanished = latest(vanished, g.Since)
		case peers.Stopped:
			stopped = latest(stopped, g.Since)
		default:
		}
	}
	if listed < p.peers { // the mesh does not list gateways that failed before this process started
		vanished = latest(vanished, p.started)
	}
	return latest(vanished, stopped), vanished
}

func latest(a, b time.Time) time.Time {
	if b.After(a) {
		return b
	}
	return a
}

func (p *partition) isUnreachable(id gateway.ID) bool {
	return slices.Contains(p.unreachable, id)
}

// othersLive reports whether unreachable gateways are known to be serving their devices.
func (p *partition) othersLive() bool { return p.state == yielding }

// holdsBack reports whether the takeover of a gateway's devices has to wait.
func (p *partition) holdsBack(serving gateway.ID) bool {
	return p.muted || (!p.mayClaim() && p.isUnreachable(serving))
}

// holdsBackRequester is like holdsBack, for a device that explicitly contacts this gateway. Such a device is taken over
// even if the other side is alive.
func (p *partition) holdsBackRequester(serving gateway.ID) bool {
	return p.muted || (p.holdsBack(serving) && !p.othersLive())
}

// mayLockOut reports whether a takeover with copied keys could cut the row's device off from a live serving gateway.
// The device sends to a virtual address, which the larger side may have taken without this gateway hearing of it. The
// higher counters would then make the device refuse the serving gateway's messages, and the serving gateway would not
// notice. A handshake is safe: it takes the device only if the response arrives here.
func (c *Core) mayLockOut(row placement.Session) bool {
	return c.partition.smaller && c.partition.isUnreachable(row.Gateway) && c.isVirtual(row.Local) && !c.isBalanced(row)
}

// partitionWatch is a partition with the state that is needed to keep the partition up to date.
type partitionWatch struct {
	partition
	observed time.Time // time of the last observation
	traffic  Traffic   // at the last observation
	reported Partition
	search   Sweep // see noteNonRoaming

	deviceHeard bool // a device has booted or initiated since the last observation
	initiated   bool // an initiation went to a device without a balancer since the last observation; see noteInitiation
}

// observe is the only function that advances the partition state. It runs at least with each heartbeat.
func (c *Core) observe() {
	w := &c.partition
	t := c.read.Traffic()
	state, changed, failed := w.state, w.changed, w.failed // before this observation
	// A message with unknown keys shows that this gateway can receive, but not that the others are dead.
	heard := w.deviceHeard || t.Received != w.traffic.Received || (t.Unknown != w.traffic.Unknown && state != listening)
	initiated := w.initiated || (t.Initiations != w.traffic.Initiations && len(c.world.Settings.Balancers) == 0)
	m := membership{
		self:         c.self,
		view:         c.world.Peers,
		incompatible: c.incompatible(),
		exits:        c.world.Settings.Exits,
	}
	w.awaited = state == rejoining && slices.ContainsFunc(w.unreachable, c.read.LinkedToPeer)
	w.observe(m, heard, initiated, c.now)
	w.observed = c.now
	w.traffic = t
	w.deviceHeard = false
	w.initiated = false

	is := Partition{
		Split:       w.anyUnreachable,
		Outranked:   w.outranked,
		Outnumbered: w.outnumbered,
		Doubts:      w.state != connected || w.outranked,
		HoldsBack:   !w.mayClaim(),
		Isolated:    w.muted,
	}
	if is != w.reported {
		w.reported = is
		c.emit(is)
	}
	if w.wantsProbe(c.now) && w.network.Before(w.since) {
		c.probeNetwork()
	}
	if w.state != state || !w.changed.Equal(changed) || w.failed.After(failed) {
		c.setTimerOnce(timerFailover, 0)
	}
}

// lacksExits reports whether the gateways that this process has never met have exits of more networks than the live
// gateways. This gateway may then have started on the outranked side of a split.
func (c *Core) lacksExits() bool {
	var live, absent []gateway.ID
	for _, a := range c.world.Settings.Admissions {
		if c.lives(a.ID) {
			live = append(live, a.ID)
		} else if !c.world.Peers.Of(a.ID).Down() {
			absent = append(absent, a.ID)
		}
	}
	exits := c.world.Settings.Exits
	return len(absent) > 0 && rankOf(absent, exits).networks > rankOf(live, exits).networks
}

// incompatible returns the members that run, but cannot link to this gateway, in order.
func (c *Core) incompatible() []gateway.ID {
	all := slices.DeleteFunc(c.read.Incompatible(), func(id gateway.ID) bool {
		_, member := c.world.Settings.Members[id]
		return !member || c.lives(id)
	})
	slices.SortFunc(all, gateway.ID.Compare)
	return slices.Compact(all)
}

// observeAgain is like observe, for decisions that come in bursts.
func (c *Core) observeAgain() {
	if c.now.Sub(c.partition.observed) >= failoverInterval {
		c.observe()
	}
}

// probeNetwork probes the network toward some of the devices that this gateway or an unreachable gateway serves.
func (c *Core) probeNetwork() {
	rows := c.table.SomeServedBy(c.self, sweepBatch)
	for _, id := range c.partition.unreachable {
		rows = append(rows, c.sample(c.table.SomeServedBy(id, sweepBatch))...)
	}
	var toward []netip.Addr
	for _, row := range c.sample(rows) {
		toward = append(toward, vpn.SourceIP(row.Endpoint))
	}
	c.emit(ProbeNetwork(toward))
}

// sampleSize is the number of devices in a sample; several, because some may be switched off.
const sampleSize = 16

// sample returns up to sampleSize of the rows, which it reorders.
func (c *Core) sample(rows []placement.Session) []placement.Session {
	n := min(len(rows), sampleSize)
	for i := range n {
		j := i + c.rnd.IntN(len(rows)-i)
		rows[i], rows[j] = rows[j], rows[i]
	}
	return rows[:n]
}

// noteInitiation records an Initiating event, in a cluster with a load balancer. An unanswered initiation is a sign
// that this gateway cannot receive. For a device behind a balancer that conclusion would be wrong, because the balancer
// may send the response to an unreachable gateway. So only initiations to devices without a balancer are recorded.
func (c *Core) noteInitiation(e vpn.Event) {
	row := placement.Session{Device: e.Device, Gateway: c.self, Endpoint: e.Endpoint, Local: e.Local, Proxy: e.Proxy}
	if len(c.world.Settings.Balancers) > 0 && !c.isBalanced(row) {
		c.partition.initiated = true
	}
}

// noteNonRoaming records whether this gateway serves a device that may not roam, as input for the next observations. A
// device whose proxy is unreachable does not count, because that proxy takes the device over.
//
// The search is skipped in the states in which this gateway may take over devices. The states yielding and isolated can
// last for hours and do not depend on the result, so they keep the last.
func (c *Core) noteNonRoaming() {
	p := &c.partition
	switch {
	case p.mayClaim():
		p.nonRoaming = false
	case p.state == yielding || p.state == isolated:
	case slices.ContainsFunc(c.advance(&p.search), c.mustStayOnThisSide):
		p.nonRoaming = true
	case p.search.Done():
		p.nonRoaming = false
	default:
		c.setTimer(timerNonRoaming, sweepPause)
		return
	}
	p.search = Sweep{}
	c.stop(&c.timers, timerNonRoaming)
}

func (c *Core) mustStayOnThisSide(d *device) bool {
	row, served := c.table.Serving(d.key)
	return served && row.Gateway == c.self && c.mayNeedEntry(row) && !c.partition.isUnreachable(c.entryOf(row))
}

// heardBackupPeer records a message from a backup peer as evidence about a partition. If the device has just booted,
// the message counts like an initiation from the device. A keepalive counts only like a successful network probe: it
// shows that this gateway can receive. It does not show that the other gateways are dead, because backup peers send
// keepalives no matter which gateway serves the device.
func (w *partitionWatch) heardBackupPeer(booted bool, now time.Time) {
	w.deviceHeard = w.deviceHeard || booted
	w.network = latest(w.network, now.Add(-vpn.BackupPeerDelay))
}

// Outnumbered reports whether the gateways that have just become unreachable outnumber those on the side of gateway
// self. It ignores the networks.
func Outnumbered(self gateway.ID, view peers.View, now time.Time) bool {
	s, _ := sidesOf(membership{self: self, view: view}, nil, now)
	return s.outnumbered
}
