package core

import (
	"net/netip"
	"slices"
	"time"

	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/internal/peers"
	"gatemesh/node/internal/vip"
)

// This file is a model of the mesh: ordered links, heartbeats, the failure detector with its witnesses, and relays. It feeds a real
// peers.View. A heartbeat that arrives in time and says nothing new only moves simLink.heard, as between unwatched gateways.

// connection is a link between two processes.
type connection struct {
	ends   [2]*simGateway
	path   linkPath
	queued [2][]func() // messages to each end, in order
}

// simLink is what a gateway knows of another.
type simLink struct {
	conn     *connection // nil: not linked
	member   mesh.Member
	heard    time.Time
	probed   time.Time
	dialAt   time.Time
	returned bool   // it has been down since its last sync
	pushing  bool   // rows are on their way there
	version  uint64 // of this gateway's last report that was sent there
	steered  uint64
}

func (h *host) runs() bool { return h.process != nil && !h.process.frozen }

// tell sends a message on a link, and reports whether there is one. A lost packet delays the message and those behind it.
func (g *simGateway) tell(to *host, deliver func(*simGateway)) bool {
	c := g.links[to.n].conn
	if c == nil {
		return false
	}
	side := 0
	if c.ends[0] == g {
		side = 1
	}
	c.queued[side] = append(c.queued[side], func() { deliver(c.ends[side]) })
	if len(c.queued[side]) == 1 {
		c.ends[side].later(g.latency(), func() { c.flush(side) })
	}
	return true
}

func (c *connection) flush(side int) {
	to, from := c.ends[side], c.ends[1-side]
	switch {
	case to.links[from.n].conn != c || from.process != from:
	case !to.passes(from.host, to.host, c.path) || to.lost():
		to.later(200*time.Millisecond, func() { c.flush(side) })
	default:
		queued := c.queued[side]
		c.queued[side] = nil
		for _, deliver := range queued {
			deliver()
		}
	}
}

// call is an RPC with the time limit of a transfer.
func (g *simGateway) call(to *host, serve func(*simGateway), done func(ok bool)) {
	finish := func(ok bool) {
		if f := done; f != nil {
			done = nil
			f(ok)
		}
	}
	wait := TransferTimeout
	if !g.tell(to, func(p *simGateway) { serve(p); p.tell(g.host, func(*simGateway) { finish(true) }) }) {
		wait = 0
	}
	g.later(wait, func() { finish(false) })
}

// replicate pushes new rows to the linked gateways.
func (g *simGateway) replicate() {
	select {
	case <-g.table.Changed():
	default:
		return
	}
	g.counts["batches"]++
	for _, h := range g.hosts {
		if l := &g.links[h.n]; !l.pushing {
			l.pushing = g.tell(h, func(p *simGateway) { l.pushing = false; p.pull(g) })
		}
	}
}

func (g *simGateway) pull(from *simGateway) {
	for part, err := range from.table.Delta(g.table.Digest()) {
		if err == nil {
			_, err = g.table.Merge(part)
		}
		if err != nil {
			g.failf("merge: %v", err)
		}
	}
	slices.SortFunc(g.merged, func(a, b placement.Session) int { return compareKeys(a.Device, b.Device) })
	if len(g.merged) > 0 {
		g.step(RemoteRows(g.merged))
	}
	g.merged = nil
}

func (g *simGateway) heartbeatLoop() {
	switch gap := g.now.Sub(g.lastBeat); {
	case gap > mesh.StallGap+g.slack():
		for _, h := range g.hosts {
			g.links[h.n].heard = g.now
			g.unlink(h)
		}
	case gap > mesh.HeartbeatInterval+50*time.Millisecond:
		for i, l := range g.links {
			g.links[i].heard = g.now.Add(-max(g.now.Sub(l.heard)-gap, 0))
		}
	}
	g.stepBack()
	g.heartbeat()
	for _, h := range g.hosts {
		if h != g.host {
			g.checkPeer(h)
			g.dial(h)
			g.probe(h)
		}
	}
	g.expireBackupPeers()
	g.saveRoutes()
	wait := mesh.HeartbeatInterval
	if g.starved {
		wait += g.jitter(700 * time.Millisecond)
	}
	g.later(wait, g.heartbeatLoop)
}

// stepBack makes a sick gateway give up its devices, as long as the devices can reach another gateway that accepts them.
// A gateway notices its stutter after the first pause, and stays back for 30 s after the last pause.
func (g *simGateway) stepBack() {
	if g.stutters && g.now.Sub(g.lastBeat) > FenceLease {
		g.paused = g.now
	}
	relieved := g.view.Any(func(p peers.Gateway) bool { return p.Takes() && !g.gateway(p.ID).dialsOut })
	health := Healthy
	switch {
	case relieved && g.hangs:
		health = Faulty
	case relieved && g.now.Sub(g.paused) < 30*time.Second:
		health = Unready
	}
	if health != g.own.Health {
		g.own.Health = health
		g.drain(g.own.Duty == Draining)
	}
}

// heartbeat is session.Manager.Heartbeat.
func (g *simGateway) heartbeat() {
	var alive []gateway.ID
	for _, h := range g.hosts {
		if g.links[h.n].member.Status == mesh.Alive {
			alive = append(alive, h.id)
		}
	}
	g.lease = g.fence.Heartbeat(g.now, alive)
	g.lastBeat = g.now
	g.step(Heartbeat{})
	g.elect()
	g.sendReport()
}

func (g *simGateway) sendReport() {
	was := g.report
	load := peers.Load{Sessions: g.count(), Capacity: g.own.Capacity, Standby: g.own.Standby, Arriving: g.arriving()}
	r := peers.Report{
		Address:     g.address,
		Backlog:     g.hasBacklog(),
		Load:        load.Following(was.Load),
		Serving:     g.ready(),
		Draining:    g.own.Duty == Draining,
		Stopping:    g.own.Lifecycle != Running,
		Full:        g.count() >= g.own.Capacity,
		Incarnation: g.incarnation,
		Port:        wireGuardPort,
		Clock:       int64(g.skew),
		Rx:          was.Rx,
	}
	_, r.Overflow = g.core.ForHeartbeat()
	g.own.Full = r.Full
	if g.addressing == virtualAddressing {
		r.Virtual = []vip.Claim{g.claim}
	}
	if r.Load != was.Load || r.Serving != was.Serving || r.Draining != was.Draining || r.Stopping != was.Stopping || r.Clock != was.Clock ||
		r.Overflow != was.Overflow || !slices.Equal(r.Virtual, was.Virtual) {
		r.Rx++ // serves as the report's version
	}
	g.report = r
	for _, h := range g.hosts {
		l := &g.links[h.n]
		switch p := h.process; {
		case l.conn == nil:
		case h.runs() && p.links[g.n].member.Overloaded != g.overloaded:
			g.sendHeartbeat(h)
		case l.version == r.Rx && h.runs() && p.links[g.n].conn == l.conn && p.links[g.n].member.Unwatched && g.connects(g.host, h, l.conn.path):
			p.links[g.n].heard = g.now
		default:
			g.sendHeartbeat(h)
		}
	}
}

func (g *simGateway) sendHeartbeat(to *host) {
	r := g.report
	steered := g.links[to.n].steered
	g.links[to.n].version = r.Rx
	r.Clock = g.now.Add(g.skew).UnixMicro()
	g.tell(to, func(p *simGateway) {
		l := &p.links[g.n]
		l.heard = p.now
		l.member.Heartbeat = r.Encode()
		l.member.Counter = steered
		l.member.Heard = time.Time{}
		l.member.Unwatched = true
		l.member.Overloaded = g.overloaded
		p.meshEvent(mesh.Heartbeat, g.host)
	})
}

// meshEvent passes an event to the view and, as session.Manager.OnPeer does, to the core.
func (g *simGateway) meshEvent(kind mesh.EventKind, h *host) {
	l := &g.links[h.n]
	l.member.Distance = (g.place - h.place).Abs()
	g.view = g.view.After(g.now, peers.Observed{Event: mesh.Event{Kind: kind, Member: l.member}, Wall: g.now.Add(g.skew)})
	if kind == mesh.Changed {
		return
	}
	peer := g.view.Of(h.id)
	if !peer.Alive() {
		g.step(Changed{})
	}
	g.virtual.SetClaims(h.id, peer.Report.Virtual)
	if kind == mesh.Down || kind == mesh.Synced {
		g.fence.PeerSynced(h.id)
	}
	g.step(PeerEvent{kind, h.id, g.now.Sub(l.heard), kind == mesh.Synced && l.returned})
	g.probe(h)
	g.elect()
}

// checkPeer is the failure detector.
func (g *simGateway) checkPeer(h *host) {
	l := &g.links[h.n]
	silence := g.now.Sub(l.heard)
	if l.member.Status != mesh.Alive || silence <= mesh.HeartbeatInterval+50*time.Millisecond {
		return
	}
	if l.member.Unwatched {
		l.member.Heard = l.heard
		l.member.Unwatched = false
		g.meshEvent(mesh.Changed, h)
	}
	if silence >= 2*mesh.HeartbeatInterval && h.runs() && g.needsTrunk(h) {
		g.connect(h.process, trunkPath)
		return
	}
	silence -= max(g.slack(), h.slack())
	var witnesses, othersSilent, heardBy int
	for _, w := range g.hosts {
		switch other := &g.links[w.n]; {
		case w == h || other.member.Status != mesh.Alive:
		case other.conn == nil || g.now.Sub(other.heard) >= mesh.MinSuspectAfter:
			othersSilent++
		default:
			witnesses++
			if w.runs() && w.process.links[h.n].conn != nil && g.now.Sub(w.process.links[h.n].heard) < 2*mesh.HeartbeatInterval {
				heardBy++
			}
		}
	}
	window := mesh.MinSuspectAfter
	if witnesses == 0 && othersSilent > 0 {
		window += 2 * mesh.HeartbeatInterval
	}
	switch {
	case silence < window:
		if window-silence < mesh.HeartbeatInterval {
			g.later(window-silence, func() { g.checkPeer(h) })
		}
	case heardBy == 0:
		g.setDown(h, fellSilent)
	case silence >= 2*time.Second:
		g.unlink(h)
	}
}

// needsTrunk reports whether only the WireGuard ports still connect this gateway to another.
func (g *simGateway) needsTrunk(h *host) bool {
	c := g.links[h.n].conn
	return g.bestPath(g.host, h) == trunkPath && (c == nil || !g.connects(g.host, h, c.path))
}

func (g *simGateway) unlink(h *host) {
	if l := &g.links[h.n]; l.conn != nil {
		l.conn = nil
		l.pushing = false
		l.member.Linked = false
		l.member.Synced = false
		g.meshEvent(mesh.Changed, h)
	}
}

// An ending is how a process has ended, as the other gateways see it.
type ending int

const (
	fellSilent  ending = iota
	crashed            // its host refuses connections
	saidGoodbye        // it has announced its exit
)

func (g *simGateway) setDown(h *host, how ending) {
	l := &g.links[h.n]
	was := l.member
	l.conn = nil
	l.pushing = false
	l.returned = true
	l.dialAt = g.now.Add(g.jitter(time.Second))
	l.member = mesh.Member{
		ID:      h.id,
		Key:     was.Key,
		Addr:    was.Addr,
		Status:  mesh.Failed,
		Since:   g.now,
		Exited:  how != fellSilent,
		Stopped: how == saidGoodbye,
	}
	if was.Status == mesh.Alive {
		g.meshEvent(mesh.Down, h)
	}
}

// exit ends the process. The host then refuses connections, which tells the gateways that reach the host.
func (g *simGateway) exit(how ending) {
	g.process = nil
	for _, h := range g.hosts {
		if p := h.process; p != nil && g.connects(g.host, h, directPath) {
			c := p.links[g.n].conn
			p.later(g.latency(), func() {
				if c != nil && p.links[g.n].conn == c {
					p.setDown(g.host, how)
				}
			})
		}
	}
}

// dial links this gateway to another, or replaces a link through the trunk by a direct link.
func (g *simGateway) dial(h *host) {
	l := &g.links[h.n]
	if g.now.Before(l.dialAt) || (l.conn != nil && (l.conn.path != trunkPath || !opens(meshPorts, g.host, h))) {
		return
	}
	l.dialAt = g.now.Add(g.jitter(2 * time.Second))
	if path := g.bestPath(g.host, h); h.runs() && path != noPath {
		g.connect(h.process, path)
	}
}

// connect opens a link, which replaces the former link at both ends.
func (g *simGateway) connect(p *simGateway, path linkPath) {
	c := &connection{ends: [2]*simGateway{g, p}, path: path}
	g.link(c, p)
	p.link(c, g)
	g.sync(p)
	p.sync(g)
}

func (g *simGateway) link(c *connection, p *simGateway) {
	l := &g.links[p.n]
	if r := g.view.Of(p.id).Report; l.member.Status == mesh.Alive && r.Incarnation != 0 && r.Incarnation != p.incarnation {
		g.setDown(p.host, crashed)
	}
	kind := mesh.Changed
	if l.member.Status != mesh.Alive {
		kind = mesh.Up
		l.member = mesh.Member{ID: p.id, Key: p.id[:], Addr: netip.AddrPortFrom(p.addr, 7946), Status: mesh.Alive, Since: g.now}
	}
	l.conn = c
	l.heard = g.now
	l.pushing = false
	l.member.Linked = true
	l.member.Synced = false
	l.member.RTT = 2 * time.Millisecond
	g.meshEvent(kind, p.host)
}

func (g *simGateway) sync(to *simGateway) {
	g.sendHeartbeat(to.host)
	g.tell(to.host, func(p *simGateway) {
		for _, d := range g.sim.devices {
			if g.revoked[d.n] {
				p.learnRevocation(d)
			}
		}
		p.pull(g)
		p.links[g.n].member.Synced = true
		p.meshEvent(mesh.Synced, g.host)
		p.links[g.n].returned = false
		p.becomeReady()
	})
}

// probe tests the WireGuard port of another gateway.
func (g *simGateway) probe(h *host) {
	l := &g.links[h.n]
	if g.now.Sub(l.probed) < 900*time.Millisecond || l.member.Heartbeat == nil || h.dialsOut {
		return
	}
	l.probed = g.now
	g.datagram(g.host, h, func(*simGateway) {
		g.datagram(h, g.host, func(p *simGateway) {
			p.view = p.view.After(p.now, peers.Answered{ID: h.id})
			p.links[h.n].probed = p.now.Add(2100 * time.Millisecond) // so the next probe is due in 3 s
		})
	})
}

// elect is a model of the election in package vip. The network sends to the gateway that has last taken the address.
func (g *simGateway) elect() {
	if g.addressing != virtualAddressing {
		return
	}
	claim := g.claim
	var status vip.Status
	if all := g.virtual.All(); len(all) > 0 {
		status = all[0]
	}
	needed := g.holder == nil && g.now.Sub(g.unheld) > 2*time.Second && !g.deaf && !g.noDevices // it sees unanswered ARP requests
	claim.Addr = virtualAddr
	claim.Priority = g.priority(needed)
	first := len(status.Next) > 0 && status.Next[0] == g.id
	switch {
	case claim.Holds:
		claim.Holds = (g.holder == g || g.noFrames) && claim.Priority != vip.Unfit
	case first && !status.Holder.IsZero():
		leaving := g.view.Of(status.Holder).Report.Virtual
		claim.Holds = len(leaving) > 0 && leaving[0].Priority == vip.Leaving && claim.Priority > vip.Leaving
	case first && g.probing.IsZero():
		g.probing = g.now
		g.later(150*time.Millisecond, g.elect)
	case first:
		unsure := (g.partition.Outnumbered || g.partition.HoldsBack) && !needed
		objection := g.holder != nil && g.holder.process == g.holder && !g.holder.frozen && !g.holder.deaf && !g.deaf &&
			!g.holder.noFrames && !g.noFrames
		claim.Holds = !unsure && !objection && g.now.Sub(g.probing) >= 150*time.Millisecond
	}
	if !first || claim.Holds {
		g.probing = time.Time{}
	}
	g.setClaim(claim)
}

func (g *simGateway) priority(needed bool) vip.Priority {
	switch {
	case g.own.Starting || (g.partition.Isolated && !needed):
		return vip.Unfit
	case g.own.Evacuates():
		return vip.Leaving
	case g.own.Standby:
		return vip.Standby
	}
	return vip.Active
}

func (g *simGateway) setClaim(claim vip.Claim) {
	if claim.Holds {
		g.held = g.now
	}
	if claim.Holds && !g.claim.Holds {
		g.term++
		g.holder = g
		claim.Term = g.term
		g.tracef("%s takes the virtual address", g.name)
	} else if !claim.Holds && g.holder == g {
		g.holder = nil
		g.unheld = g.now
	}
	if claim != g.claim {
		g.claim = claim
		g.virtual.SetClaims(g.id, []vip.Claim{claim})
		g.sendReport()
	}
}
