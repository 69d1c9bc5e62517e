package peers

import (
	"net/netip"
	"slices"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
)

// Evidence is something that this gateway has learned about another gateway.
type Evidence interface {
	about() gateway.ID
	update(g *Gateway, now time.Time)
}

// leftMemory is how long a view keeps a gateway that has left. Its rows in the session table, and the timestamps from
// its clock, outlast its membership.
const leftMemory = time.Hour

// After returns the view that follows from evidence that arrives at the given time. It reads no clock, and does not
// modify v.
func (v View) After(now time.Time, e Evidence) View {
	g := v.Of(e.about())
	e.update(&g, now)
	next := slices.Clone(v.gateways)
	if i, known := v.find(g.ID); known {
		next[i] = &g
	} else {
		next = slices.Insert(next, i, &g)
	}
	if g.Alive() && now.Sub(v.pruned) < time.Second { // not every heartbeat needs to read all gateways
		return View{next, v.pruned}
	}
	return View{slices.DeleteFunc(next, func(g *Gateway) bool { return g.isObsolete(now) }), now}
}

func (g *Gateway) isObsolete(now time.Time) bool {
	if g.Presence == Left {
		return g.forgotten && now.Sub(g.Since) > leftMemory
	}
	return g.Presence == Absent && g.Since.IsZero()
}

// Observed is an event from [mesh.Config.Observe].
type Observed struct {
	mesh.Event
	Wall time.Time // this gateway's wall clock
}

func (e Observed) about() gateway.ID { return e.Member.ID }

func (e Observed) update(g *Gateway, now time.Time) {
	gossiped := g.gossiped
	switch {
	case e.Kind == mesh.Forgotten && g.Down():
		g.Presence = Left
	case e.Kind == mesh.Forgotten:
		g.Contact = Contact{ID: g.ID}
	case e.Kind == mesh.Left: // an evicted gateway that was down already keeps its status in the mesh
		g.Contact = contactOf(e.Member)
		g.Presence = Left
		g.Since = now
	default:
		g.Contact = contactOf(e.Member)
	}
	g.Missed = g.Presence == Silent || g.Presence == Refused || (g.Missed && g.Alive() && g.Presence != Up)
	switch {
	case !g.Alive():
		kept := Report{Incarnation: g.Report.Incarnation, Overflow: g.Report.Overflow}
		*g = Gateway{Contact: g.Contact, Port: g.Port, Report: kept, Missed: g.Missed, Lead: g.Lead}
	case e.Kind == mesh.Up:
		g.movePort(g.Port.Addr.Port())
	case e.Kind == mesh.Heartbeat:
		e.record(g, now)
	}
	isNews := g.gossiped != gossiped && e.Kind != mesh.Heartbeat
	if (isNews || !g.HasReport()) && g.gossiped.Version > g.Load.Version && (g.Alive() || g.Presence == Discovered) {
		// Gossip does not carry the handshakes in progress. Those that have not become sessions may still do so.
		arriving := max(g.Load.Arriving-max(g.gossiped.Sessions-g.Load.Sessions, 0), 0)
		g.Load = g.gossiped
		g.Load.Arriving = arriving
		g.Load.At = now
	}
	g.forgotten = e.Kind == mesh.Forgotten
}

// record takes the report from a heartbeat. It ignores a malformed report.
func (e Observed) record(g *Gateway, now time.Time) {
	r, err := DecodeReport(e.Member.Heartbeat)
	if err != nil {
		return
	}
	if !r.Serving || r.Draining {
		g.TakesSince = time.Time{}
	} else if !g.Takes() || r.Incarnation != g.Report.Incarnation {
		g.TakesSince = now
	}
	if r.Version != 0 {
		g.Load = r.Load
	}
	g.Load.At = now.Add(-g.RTT / 2)
	g.Report = r
	g.Reported = now
	g.Steered = e.Member.Counter
	g.SteadyRTT = steadyRTT(g.SteadyRTT, g.RTT)
	g.movePort(r.Port)
	if r.Clock != 0 {
		g.clock.observe(time.UnixMicro(r.Clock).Sub(e.Wall)+g.RTT/2, now)
	}
	g.Lead, _ = g.clock.offset()
}

// movePort records that the WireGuard port is at the gateway's mesh address. It ignores port 0.
func (g *Gateway) movePort(port uint16) {
	at := netip.AddrPortFrom(g.Addr.Addr().Unmap(), port)
	if port != 0 && at != g.Port.Addr {
		g.Port.Addr = at
		g.Port.Answered = time.Time{}
	}
}

func contactOf(m mesh.Member) Contact {
	return Contact{
		ID:          m.ID,
		Name:        m.Name,
		Addr:        m.Addr,
		Presence:    presenceOf(m),
		Since:       m.Since,
		Relay:       m.Relay,
		Protocol:    m.Protocol,
		RTT:         m.RTT,
		Heard:       m.Heard,
		Unwatched:   m.Unwatched,
		InTrunk:     m.InTrunk,
		Distance:    m.Distance,
		Overloaded:  m.Overloaded,
		Unconfirmed: m.Unconfirmed,
		gossiped:    loadOfTags(m.Tags),
	}
}

func presenceOf(m mesh.Member) Presence {
	switch wasLinked := m.Key != nil; {
	case m.Status == mesh.Left:
		return Left
	case !wasLinked && m.Status == mesh.Alive:
		return Discovered
	case !wasLinked:
		return Absent
	case m.Linked && m.Synced:
		return Up
	case m.Linked:
		return Syncing
	case m.Status == mesh.Alive:
		return Redialing
	case m.Stopped:
		return Stopped
	case m.Exited:
		return Refused
	}
	return Silent
}

// Stopping says that a gateway is stopping, before its next heartbeat does.
type Stopping struct{ ID gateway.ID }

func (e Stopping) about() gateway.ID { return e.ID }

func (Stopping) update(g *Gateway, _ time.Time) { g.Report.Stopping = g.HasReport() }

// Answered says that a gateway's WireGuard port has answered a probe.
type Answered struct{ ID gateway.ID }

func (e Answered) about() gateway.ID { return e.ID }

func (Answered) update(g *Gateway, now time.Time) { g.Port.Answered = now }

// Measured is the result of probing a gateway's WireGuard port with packets of several sizes. See [Port] for the
// fields.
type Measured struct {
	ID      gateway.ID
	MTU     int
	Blocked bool
}

func (e Measured) about() gateway.ID { return e.ID }

func (e Measured) update(g *Gateway, _ time.Time) { g.Port.MTU, g.Port.Blocked = e.MTU, e.Blocked }

// steadyRTT keeps the previous value unless the measurement differs by more than jitter.
func steadyRTT(was, measured time.Duration) time.Duration {
	if was == 0 || (measured-was).Abs() > max(2*time.Millisecond, was/4) {
		return measured
	}
	return was
}

// skewWindow is the time over which a gateway's clock is observed: 32 heartbeats.
const skewWindow = 6400 * time.Millisecond

// clockSkew estimates how far a gateway's wall clock is ahead of ours. A delayed heartbeat can only make the clock look
// behind, so the estimate is the maximum over the last two windows.
type clockSkew struct {
	began            time.Time // start of this window; zero: no observation yet
	newest, previous time.Duration
}

func (s *clockSkew) observe(ahead time.Duration, now time.Time) {
	switch {
	case s.began.IsZero():
		*s = clockSkew{now, ahead, ahead}
	case now.Sub(s.began) >= skewWindow:
		*s = clockSkew{now, ahead, s.newest}
	default:
		s.newest = max(s.newest, ahead)
	}
}

func (s clockSkew) offset() (time.Duration, bool) {
	return max(s.newest, s.previous), !s.began.IsZero()
}
