package session

import (
	"time"

	"gatemesh/node/internal/peers"
	"gatemesh/node/internal/session/core"
)

// A gateway stutters if its process pauses again and again, as on a host that swaps. Each pause closes the fence, but
// also renews the slack in the gateway's heartbeats (see [mesh.MaxSlack]), so the peers never take the devices over. The
// gateway therefore steps back by itself. It decides with the first heartbeat after a pause, because the next pause may
// be near.
const (
	stutterLimit = 2 * time.Second  // sum of the pauses at which a gateway stutters
	stutterCalm  = 30 * time.Second // time without a pause after which the sum is forgotten
)

// stutter measures the pauses of this process. A pause is a gap between two heartbeats that closes the fence. The zero
// value has seen no heartbeat.
type stutter struct {
	heartbeat  time.Time     // the last one
	overloaded bool          // that heartbeat announced a slack
	paused     time.Time     // end of the last pause
	sum        time.Duration // of the pauses that the peers have tolerated because of a slack
}

// after returns the state after a heartbeat. The overloaded argument says whether the heartbeat announces a slack. A
// pause without a slack adds nothing to the sum, because the failure detector deals with such a pause.
func (s stutter) after(now time.Time, overloaded bool) stutter {
	if gap := now.Sub(s.heartbeat); gap > core.FenceLease {
		s.paused = now
		if s.overloaded {
			s.sum += gap
		}
	}
	if now.Sub(s.paused) >= stutterCalm {
		s.sum = 0
	}
	s.heartbeat = now
	s.overloaded = overloaded
	return s
}

func (s stutter) lasts() bool { return s.sum >= stutterLimit }

// relief counts the peers that accept devices, and that this gateway's devices can reach.
type relief struct {
	healthy    int // linked, with room, and without a slack
	overloaded int // with a slack
	others     int
}

// stepsBack reports whether a gateway that stutters leaves its devices to other gateways. The was argument is the
// previous result.
//
// If most peers are overloaded too, the cause is probably shared, and transfers would add to the load. For the same
// reason a gateway that has stepped back does not return just because the peers have become overloaded.
func stepsBack(was bool, r relief) bool {
	if was {
		return r != relief{}
	}
	return r.healthy > 0 && r.healthy >= r.overloaded
}

// followStutter sets the conditions Stuttering and SteppedBack. Only Manager.Heartbeat calls it.
func (m *Manager) followStutter() {
	if m.singleGateway() { // the heartbeats are seconds apart
		return
	}
	m.heartbeat.stutter = m.heartbeat.stutter.after(time.Now(), m.mesh.Overloaded())
	stutters := m.heartbeat.stutter.lasts()
	m.conditions.set(Stuttering, stutters)
	back := stutters && stepsBack(m.Has(SteppedBack), m.relief())
	switch changed := m.Set(SteppedBack, back); {
	case changed && back:
		m.log.Error("process pauses again and again: devices move to other gateways")
	case changed:
		m.log.Info("serving devices again", "stutters", stutters)
	}
}

func (m *Manager) relief() (r relief) {
	for _, g := range m.peers.View().Where(peers.Gateway.Takes) {
		switch {
		case !m.DevicesReach(g.ID):
		case g.Overloaded:
			r.overloaded++
		case g.Linked() && !g.Report.Full:
			r.healthy++
		default:
			r.others++
		}
	}
	return r
}
