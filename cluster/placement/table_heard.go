package placement

import (
	"time"
	"unique"

	"gatemesh/cluster/model"
)

// A claim says where a device should be, and not where it is. The methods in this file look past claims, to the row of
// the gateway that has heard the device. A gateway has only one row for a device. So if it claims a device that it was
// the last to hear, as after a move that has failed, the claim stands for the row that it replaces.

// resumes reports whether a claim of this gateway stands for the row that it replaces. t.mu is held.
func (t *Table) resumes(claim Session) bool {
	heard := t.confirmed(claim.Device)
	if heard == nil || heard.writer.writer != t.self || heard.released {
		return false
	}
	return heard.shared.Value().proxy == claim.Proxy // the device was not heard by another route
}

// confirmed returns the highest-ranking row that a message from the device has confirmed, or nil. t.mu is held.
func (t *Table) confirmed(k model.Key) (best *row) {
	for r := range t.rowsOf(k) {
		if t.newest[r.writer.node] != r.writer {
			continue
		}
		if isClaim := r.claimed || r.term == 0; isClaim && !r.resumed {
			continue
		}
		if best == nil || r.outranks(best) {
			best = r
		}
	}
	return best
}

// Confirmed is like Latest, but skips claims, whether they are pending or withdrawn, unless they are Resumed.
func (t *Table) Confirmed(k model.Key) (Session, bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if r := t.confirmed(k); r != nil {
		return r.session(), true
	}
	return Session{}, false
}

// ConfirmedWhere returns the results of Confirmed that match, unsorted. match must not call the table.
func (t *Table) ConfirmedWhere(match func(Session) bool) (rows []Session) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for first := range t.devices.All() {
		if r := t.confirmed(first.device); r != nil && match(r.session()) {
			rows = append(rows, r.session())
		}
	}
	return rows
}

// RouteGroup is a number of devices whose rows agree in Gateway, Proxy and Local, and in whether Silent is set.
type RouteGroup struct {
	Example Session
	Devices int
}

// RouteGroups groups the results of Confirmed that are not released, and have had a handshake at or after the given
// time. It allocates nothing for each device.
func (t *Table) RouteGroups(since time.Time) (groups []RouteGroup) {
	type route struct {
		writer *writerRows
		shared unique.Handle[sharedFields]
		silent bool
	}
	index := map[route]int{}
	earliest := millis(since)
	t.mu.Lock()
	defer t.mu.Unlock()
	for first := range t.devices.All() {
		r := t.confirmed(first.device)
		if r == nil || r.released || r.handshake < earliest {
			continue
		}
		key := route{r.writer, r.shared, r.silent != 0}
		i, known := index[key]
		if !known {
			i = len(groups)
			index[key] = i
			groups = append(groups, RouteGroup{Example: r.session()})
		}
		groups[i].Devices++
	}
	return groups
}
