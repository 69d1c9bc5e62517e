// Package peers answers one question for all other packages: how is that gateway?
//
// The answer is a [View], an immutable value. The mesh, the engine and the probes supply [Evidence], [View.After]
// computes the next view, and a [Tracker] publishes it:
//
//	mesh: gossip, links and heartbeats ────────┐
//	engine: answers at the WireGuard port ─────┼─► View.After ─► Tracker ─► session, network, membership, service
//	probe.Paths: the MTU toward that port ───┘
//
// The mesh supplies its evidence before it queues the event. So the handler of a mesh event sees a view that includes
// the event, and perhaps later events too.
package peers

import (
	"iter"
	"net/netip"
	"slices"
	"sync/atomic"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/vpn"
)

// Presence says whether a gateway is there.
//
//	        gossip                link              state merged
//	Absent ◄──────► Discovered ─────────► Syncing ───────────────► Up
//	                                       ▲   ▲                   │ link closed
//	                                       │   └──── Redialing ◄───┘
//	                                  link │             │ from Syncing, Up or Redialing
//	                                       └── Silent, Refused, Stopped, Left
type Presence uint8

// The values of Presence.
const (
	Absent Presence = iota // never linked to this process
	// never linked to this process, but gossip says that it runs. Gossip is not authenticated, and lags
	Discovered
	Syncing   // linked; this gateway has not merged its state yet
	Up        // linked and synced
	Redialing // its link has closed, and the failure detector has not declared it down
	Silent    // down without a word: it is dead, or cut off and still serves devices
	// down, and its host refuses connections: the process has ended, or a firewall rejects them
	Refused
	Stopped // down after a goodbye
	Left    // no longer a member
)

// Linked reports whether there is a link to the gateway.
func (p Presence) Linked() bool { return p == Syncing || p == Up }

// Alive reports whether the gateway was linked, and has not gone down since.
func (p Presence) Alive() bool { return p.Linked() || p == Redialing }

// Down reports whether the gateway has failed, stopped or left since this process started.
func (p Presence) Down() bool { return p >= Silent }

// Exited reports whether the gateway's process seems to have ended.
func (p Presence) Exited() bool { return p >= Refused }

// Contact is what the mesh knows about a gateway. Its times, like all times of a View, are on this gateway's monotonic
// clock.
type Contact struct {
	ID   gateway.ID
	Name string
	Addr netip.AddrPort // its mesh port; without a link, the address may come from gossip
	Presence
	Since time.Time // when it appeared, came up or went down; zero if the mesh has never listed it

	Relay       gateway.ID    // the member that relays the link; zero if the link has no relay, or is absent
	InTrunk     bool          // the link runs through the trunk, because the mesh port is out of reach
	Protocol    uint          // version of the protocol on the link; 0 without a link
	RTT         time.Duration // smoothed; 0 if not measured
	Distance    time.Duration // see [mesh.Member.Distance]; kept while it is down
	Heard       time.Time     // see [mesh.Member.Heard]
	Unwatched   bool          // other gateways watch it, so its last report is valid however old it is
	Overloaded  bool          // it is short of CPU time
	Unconfirmed bool          // see [mesh.Member.Unconfirmed]

	gossiped Load // from its gossip tags
}

// IsDirect reports whether there is a link to the gateway's mesh port.
func (c Contact) IsDirect() bool { return c.Linked() && c.Relay.IsZero() && !c.InTrunk }

// Silence returns for how long the gateway's heartbeats have been missing. It is 0 before the first heartbeat.
func (c Contact) Silence(now time.Time) time.Duration {
	if c.Heard.IsZero() {
		return 0
	}
	return now.Sub(c.Heard)
}

// Port is what is known about a gateway's WireGuard port, which a firewall may treat differently from the mesh port.
type Port struct {
	Addr     netip.AddrPort // from its last link and report, and kept while it is down; zero if it has never reported
	Answered time.Time      // when the port last answered a probe at Addr
	// the largest packet that reaches the port, in bytes; 0 if full-size packets do, or if unknown
	MTU     int
	Blocked bool // the last measurements of the MTU got no answer at any size
}

// Answers reports whether probes get through in both directions. The answers are not authenticated.
func (p Port) Answers(now time.Time) bool { return now.Sub(p.Answered) < vpn.ProbeTimeout }

// Gateway is all that is known about another gateway. The zero value is an Absent gateway.
type Gateway struct {
	Contact
	Port Port

	// Load comes from its last heartbeat, or from gossip if that has brought a later version since. The next heartbeat
	// overrules gossip, which anybody with a gossip key can forge. So Load ranks gateways, while Report decides whether
	// a gateway takes devices, and the order of successors. Load is zero while the gateway is down.
	Load Load

	// Report is its last heartbeat. Its maps and slices are read-only. While the gateway is down, only Incarnation and
	// Overflow remain.
	Report     Report
	Reported   time.Time // when Report arrived; zero unless the gateway is alive and has sent a heartbeat
	Steered    uint64    // how many devices that this gateway steered to it have confirmed their keys, as of Report
	TakesSince time.Time // since when it has accepted devices without interruption; zero if it accepts none

	// it went down without a goodbye and has not synced since, so it may have made keys that are unknown here
	Missed    bool
	SteadyRTT time.Duration // RTT without jitter, for ranking; 0 unless Reported
	Lead      time.Duration // how far its wall clock was ahead at its last heartbeat; kept while it is down
	clock     clockSkew
	forgotten bool // the mesh no longer lists it
}

// HasReport reports whether the gateway is alive and has sent a heartbeat.
func (g Gateway) HasReport() bool { return !g.Reported.IsZero() }

// Takes reports whether the gateway is alive and accepts devices. It may be full.
func (g Gateway) Takes() bool { return !g.TakesSince.IsZero() }

// Unreachable reports whether the gateway is down but may still serve devices.
func (g Gateway) Unreachable() bool { return g.Presence == Silent }

// CanProxy reports whether this gateway and g reach each other's WireGuard port, so that either can be the other's
// proxy.
func (g Gateway) CanProxy(now time.Time) bool { return g.HasReport() && g.Port.Answers(now) }

// ClockOffset returns how far the gateway's wall clock is ahead of ours. It is known only while the gateway is alive.
func (g Gateway) ClockOffset() (offset time.Duration, known bool) { return g.clock.offset() }

// View is what this gateway knows about all other gateways at one moment. It is immutable. The zero value knows no
// gateway.
type View struct {
	gateways []*Gateway // ordered by ID; views share the entries that have not changed
	pruned   time.Time  // when the obsolete gateways were last removed
}

func (v View) find(id gateway.ID) (int, bool) {
	return slices.BinarySearchFunc(v.gateways, id, func(g *Gateway, id gateway.ID) int { return g.ID.Compare(id) })
}

// Of returns a gateway. A gateway that the view does not know is Absent, and so is this gateway itself.
func (v View) Of(id gateway.ID) Gateway {
	if i, ok := v.find(id); ok {
		return *v.gateways[i]
	}
	return Gateway{Contact: Contact{ID: id}}
}

// All returns the known gateways, ordered by ID. They need not be members; the store knows the members.
func (v View) All() iter.Seq[Gateway] {
	return func(yield func(Gateway) bool) {
		for _, g := range v.gateways {
			if !yield(*g) {
				return
			}
		}
	}
}

// Where returns the gateways that satisfy is, such as [Gateway.Takes], ordered by ID. The caller owns the slice.
func (v View) Where(is func(Gateway) bool) (all []Gateway) {
	for g := range v.All() {
		if is(g) {
			all = append(all, g)
		}
	}
	return all
}

// Linked returns the gateways to which there is a link, ordered by ID. The caller owns the slice.
func (v View) Linked() []Gateway { return v.Where(Gateway.Linked) }

// Any reports whether a gateway satisfies is.
func (v View) Any(is func(Gateway) bool) bool {
	return slices.ContainsFunc(v.gateways, func(g *Gateway) bool { return is(*g) })
}

// maxClock bounds the wall clock that a report can claim. It is in the year 4199, so that a stamp can hold it.
var maxClock = time.UnixMilli(1 << 46)

// Clocks returns what the wall clocks of the live gateways show at the given moment, going by their last reports. The
// caller owns the slice.
func (v View) Clocks(now time.Time) (all []time.Time) {
	for _, g := range v.gateways {
		if clock := time.UnixMicro(g.Report.Clock); g.HasReport() && g.Report.Clock > 0 && clock.Before(maxClock) {
			all = append(all, clock.Add(now.Sub(g.Reported)))
		}
	}
	return all
}

// Changes returns each gateway that has got new evidence since an earlier view: as it was then, and as it is now.
func (v View) Changes(earlier View) iter.Seq2[Gateway, Gateway] {
	return func(yield func(was, is Gateway) bool) {
		for i, g := range v.gateways {
			same := i < len(earlier.gateways) && earlier.gateways[i] == g
			if !same && !yield(earlier.Of(g.ID), *g) {
				return
			}
		}
	}
}

// Tracker holds the current view. Its methods take no lock, so the packet path and the heartbeat may call them. The
// zero value is ready to use.
type Tracker struct {
	Now func() time.Time // the wall clock, to which the other gateways' clocks are compared; nil means time.Now

	view atomic.Pointer[View]
}

// View returns the current view.
func (t *Tracker) View() View { return orEmpty(t.view.Load()) }

// Of is short for t.View().Of(id).
func (t *Tracker) Of(id gateway.ID) Gateway { return t.View().Of(id) }

// Apply publishes the view that follows from new evidence.
func (t *Tracker) Apply(e Evidence) {
	for {
		old := t.view.Load()
		next := orEmpty(old).After(time.Now(), e)
		if t.view.CompareAndSwap(old, &next) {
			return
		}
	}
}

// Observe implements [mesh.Config.Observe].
func (t *Tracker) Observe(e mesh.Event) {
	if e.Kind == mesh.Changed && t.Of(e.Member.ID).Contact == contactOf(e.Member) {
		return
	}
	wall := time.Now
	if t.Now != nil {
		wall = t.Now
	}
	t.Apply(Observed{e, wall()})
}

func orEmpty(v *View) View {
	if v == nil {
		return View{}
	}
	return *v
}
