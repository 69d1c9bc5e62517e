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
	retryJitter     = time.Second      // allowed variation of the network delay
)

// refusals tracks a device's initiations that were refused for their timestamps. A locked-out device keeps retrying, with
// timestamps that advance at the rate of our clock. A replayed recording instead repeats timestamps, or has the long gaps of a
// healthy device.
type refusals struct {
	n         int
	at, clock time.Time // our time and the device's timestamp at the last counted refusal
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

// alternationWindow is the time within which three address changes show that two machines use one key. The machine that gets no
// replies rekeys after 15 s, whereas a roaming device keeps its keys.
const alternationWindow = time.Minute

// alternation tracks the addresses from which a device confirms new keys.
type alternation struct {
	entry       cluster.GatewayID
	index       uint32
	at          time.Time // when the last keys were confirmed
	last, other netip.AddrPort
	changes     [3]time.Time // times of the switches between last and other, newest first
}

// observe records a confirmed row, and reports whether it is the third switch between two addresses within alternationWindow.
func (t *alternation) observe(row placement.Session, now time.Time) bool {
	if row.Index == t.index {
		return false
	}
	moved := row.Entry() != t.entry
	t.entry, t.index, t.at = row.Entry(), row.Index, now
	switch {
	case row.Endpoint == t.last:
		return false
	case row.Endpoint != t.other,
		moved && row.Endpoint.Addr() == t.last.Addr(): // a symmetric NAT uses a different port for each gateway
		clear(t.changes[:])
	}
	t.last, t.other = row.Endpoint, t.last
	t.changes = [...]time.Time{now, t.changes[0], t.changes[1]}
	return now.Sub(t.changes[2]) <= alternationWindow
}
