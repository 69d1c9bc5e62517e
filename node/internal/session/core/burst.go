package core

import (
	"slices"
	"time"

	"gatemesh/cluster/placement"
	"gatemesh/node/internal/clientkind"
	"gatemesh/vpn"
)

// After a power cut, devices connect faster than the gateways answer them. A late answer then means a queue and not a
// lost message, and each attempt to repair it would lengthen the queue. So from the last sign of a backlog at any
// gateway:
//
//	up to burstLinger backup peers are deferred
//	for burstLinger   each initiation gets one response, and no gateway initiates to a device that will retry
//	for stableAfter   rebalancing waits, while the backup peers connect
//
// Only authentic initiations make a backlog. Even so, nothing waits beyond maxBurst.

// burst is the latest reconnect burst. The zero value means that there has been none.
type burst struct {
	began, seen time.Time // the first and the last sign of a backlog
	deferring   bool      // the last DeferBackupPeers
}

// noteBacklog records a sign of a backlog.
func (b *burst) noteBacklog(now time.Time) {
	if now.Sub(b.seen) >= burstPause || now.Sub(b.began) >= maxBurst+burstPause {
		b.began = now
	}
	b.seen = now
}

// within reports whether there was a backlog in the given time before now. It returns false from maxBurst on.
func (b *burst) within(d time.Duration, now time.Time) bool {
	return now.Sub(b.seen) < d && now.Sub(b.began) < maxBurst
}

// defers reports whether backup peers should wait. The longer a backlog has lasted, the more devices have missed their
// response and will retry, so the wait outlasts the backlog by the backlog's length.
func (b *burst) defers(now time.Time) bool {
	linger := min(max(b.seen.Sub(b.began), backlogGap), burstLinger)
	return b.within(linger, now) && now.Sub(b.began) < maxDeferral
}

// inBurst reports whether devices may be waiting for a response, or for their next retry.
func (c *Core) inBurst() bool { return c.burst.within(burstLinger, c.now) }

// reviewBurst looks for a backlog, and decides whether backup peers are deferred. They are not while a gateway is down,
// because only their backup peers reveal the devices that send their initiations to that gateway.
func (c *Core) reviewBurst() {
	b := &c.burst
	if c.anyBacklog() {
		b.noteBacklog(c.now)
	}
	deferring := b.defers(c.now) && c.allLive()
	if deferring { // a single gateway has few heartbeats
		c.setTimerOnce(timerBurst, backlogGap)
	}
	if deferring != b.deferring {
		b.deferring = deferring
		c.emit(DeferBackupPeers(deferring))
	}
}

// manyArriving is the number of unfinished handshakes in the cluster that keeps a burst going.
const manyArriving = 32

// anyBacklog reports whether devices are waiting to be served at any gateway. Only queued initiations begin a burst. It
// goes on while many responses are unconfirmed, because the devices' network may be as overloaded as the gateways.
func (c *Core) anyBacklog() bool {
	queued := c.read.Backlog()
	arriving := c.steering.pending
	for g := range c.world.Peers.All() {
		if g.Linked() {
			queued = queued || g.Report.Backlog
			arriving += g.Report.Arriving
		}
	}
	return queued || (arriving >= manyArriving && c.inBurst())
}

// certainRoute returns a route to the row's device on which one response is enough. That is the direct route if the
// device's backup peer sends here from the row's endpoint, and otherwise the route through the row's proxy. In that case
// learnProxied tries the direct route later, with keepalives.
func (c *Core) certainRoute(row placement.Session) vpn.Route {
	justConnected := slices.ContainsFunc(c.mappings(row.Device).open, func(p path) bool {
		// an older mapping may not have survived the power cut
		return p.gateway.Value() == c.self && p.addr() == row.Endpoint && p.bootedSince(c.world.Wall.Add(-dialRetry))
	})
	if justConnected || c.read.BackupPeerWaits(row.Endpoint) {
		return c.directTo(row, row.Endpoint)
	}
	return through(row.Proxy, row)
}

// allLive reports whether all members of the cluster are alive.
func (c *Core) allLive() bool {
	return !slices.ContainsFunc(c.world.Settings.Admissions, func(a Admission) bool { return !c.lives(a.ID) })
}

// connectsUnaided reports whether the endpoint in a device's file leads to a live gateway, as far as this gateway knows.
func (c *Core) connectsUnaided(d *device) bool {
	f := c.fileOf(d.key)
	switch {
	case clientkind.Of(f.Kind).OmitsEndpoint(len(f.Backups) > 0):
		return false
	case f.Renewed: // the device may still use its previous file
		return c.allLive()
	case c.isVirtual(endpointIn(f)):
		return true
	case f.Gateway.IsZero():
		return c.allLive()
	}
	return c.lives(f.Gateway)
}
