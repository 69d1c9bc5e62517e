package session

import (
	"net/netip"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
)

const (
	lockoutRefusals = 3                // in a row
	maxRetryGap     = 30 * time.Second // a device retries after 5 s and renews its keys after 120 s
	retryJitter     = time.Second      // of the network's delay
)

// refusals follows the initiations of a device that were refused for their timestamps. A device that is locked out
// keeps retrying, and its clock runs as fast as ours. A recording repeats itself, or has the gaps of a healthy device.
type refusals struct {
	n         int
	at, clock time.Time // of the last one that counted: by our clock, by the device's
}

// observe reports whether the device seems to be locked out, at most once per retryGap.
func (r *refusals) observe(clock, now time.Time) bool {
	gap := now.Sub(r.at)
	switch {
	case gap < retryGap:
		return false
	case gap > maxRetryGap || clock.Sub(r.clock.Add(gap)).Abs() >= retryJitter:
		r.n = 0
	}
	r.n, r.at, r.clock = r.n+1, now, clock
	return r.n >= lockoutRefusals
}

// turnWindow is the time within which three turns show that two machines use one key. The one that gets no answers
// makes new keys after 15 s. A device that roams keeps its keys.
const turnWindow = time.Minute

// turns follows the addresses at which a device confirms new keys.
type turns struct {
	front       cluster.GatewayID
	index       uint32
	at          time.Time // of the last keys
	last, other netip.AddrPort
	changes     [3]time.Time // between last and other, newest first
}

// observe takes a confirmed row, and reports whether it is the third turn between two addresses.
func (t *turns) observe(row placement.Session, now time.Time) bool {
	if row.Index == t.index {
		return false
	}
	moved := row.Front() != t.front
	t.front, t.index, t.at = row.Front(), row.Index, now
	switch {
	case row.Endpoint == t.last:
		return false
	case row.Endpoint != t.other,
		moved && row.Endpoint.Addr() == t.last.Addr(): // a symmetric NAT shows each gateway another port
		clear(t.changes[:])
	}
	t.last, t.other = row.Endpoint, t.last
	t.changes = [...]time.Time{now, t.changes[0], t.changes[1]}
	return now.Sub(t.changes[2]) <= turnWindow
}
