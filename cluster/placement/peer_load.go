package placement

import (
	"time"

	"gatemesh/internal/gateway"
)

// PeerLoad estimates a peer's Load from its reports. The zero value returns a Load that is too old to be used. PeerLoad
// reads no clock and is not safe for concurrent use.
//
// A report contains the peer's session count. It also says how many devices steered by this gateway the peer has
// confirmed so far. This gateway can thus tell which steered devices the report is missing, without comparing clocks.
type PeerLoad struct {
	sessions int       // session count in the last report
	growth   float64   // growth caused by other gateways; see Load.Growth
	at       time.Time // when the report was made
	counted  uint64    // devices steered by us that the report includes
	sent     uint64    // devices steered by us, comparable to counted

	total   int // load from SetTotal, plus the devices sent to the peer since that call
	totalAt time.Time

	recent, before int       // devices sent in the current and the previous window of MaxLoadAge
	windowStart    time.Time // start of the current window
}

// Sent counts a device that was sent to the peer.
func (o *PeerLoad) Sent(at time.Time) {
	o.moveWindow(at)
	o.sent++
	o.recent++
	o.total++
}

// SetTotal records the peer's total load: its sessions plus its handshakes in progress. This gateway measures its own
// load in the same way, so the two are comparable. If each gateway counted handshakes in its own load but not in the
// load of its peers, every gateway would consider itself the most loaded during a reconnect burst, and would steer its
// devices to the others.
func (o *PeerLoad) SetTotal(at time.Time, load int) {
	o.total = load
	o.totalAt = at
}

// moveWindow starts a new window when the current one is over.
func (o *PeerLoad) moveWindow(at time.Time) {
	age := at.Sub(o.windowStart)
	if age < MaxLoadAge {
		return
	}
	o.before = o.recent
	if age >= 2*MaxLoadAge {
		o.before = 0
	}
	o.recent = 0
	o.windowStart = at
}

// Report updates the estimate from a load report. The parameter "at" is when the report was made, by this gateway's
// clock: the time of receipt minus half a round trip. The parameter "counted" is how many of the devices steered by
// this gateway the peer has confirmed so far.
func (o *PeerLoad) Report(at time.Time, sessions int, counted uint64) {
	if o.at.IsZero() || counted < o.counted {
		o.sent = counted // first report, or the peer restarted
	} else if dt := at.Sub(o.at).Seconds(); dt > 0 {
		others := max(float64(sessions-o.sessions)-float64(counted-o.counted), 0) / dt
		o.growth += min(dt/growthSmoothing.Seconds(), 1) * (others - o.growth)
	}
	o.at = at
	o.sessions = sessions
	o.counted = counted
}

// Load returns the peer's estimated load at the given time. If a steered device never appears in the peer's reports,
// that device drops out of the estimate after between MaxLoadAge and 2*MaxLoadAge.
func (o *PeerLoad) Load(n gateway.ID, capacity int, draining bool, at time.Time) Load {
	l := Load{
		Node:     n,
		Sessions: o.sessions,
		Growth:   o.growth,
		Age:      MaxLoadAge,
		Capacity: capacity,
		Draining: draining,
	}
	if !o.at.IsZero() {
		l.Age = at.Sub(o.at)
	}
	if o.sent > o.counted {
		o.moveWindow(at)
		l.Pending = min(int(o.sent-o.counted), o.recent+o.before)
	}
	if !o.totalAt.IsZero() {
		// growth that Load.expected already includes
		grown := max(o.growth, 0) * min(max(o.totalAt.Sub(o.at), 0), growthHorizon).Seconds()
		l.Arriving = max(o.total-o.sessions-l.Pending-int(grown), 0)
	}
	return l
}
