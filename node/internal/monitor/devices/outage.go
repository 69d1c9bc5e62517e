package devices

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
)

// An outage differs from the end of a working day in its speed. The devices of a group have an outage if all of these
// hold:
//
//   - Enough devices were last heard within one burstTime.
//   - They are at least burstShare times as many as the devices that were heard later.
//   - They outnumber the devices that fell silent in the leadTime before. So the last people to leave an office are no
//     outage.
const (
	burstTime  = recordAfter // devices that are cut off at one instant were last heard within this time
	burstShare = 4
	leadTime   = 10 * time.Minute
	// networkFactor multiplies the least size of an outage in one source network. A cluster has many of those, and few
	// devices often leave together.
	networkFactor = 2
	// outageLife ends an outage whose devices never return.
	outageLife = 24 * time.Hour
)

// OutageGroup is what devices have in common. A field is zero if the devices differ in it.
type OutageGroup struct {
	Site    string       // of Gateway
	Gateway gateway.ID   // the entry gateway
	Network netip.Prefix // that the devices connect from
}

func (g OutageGroup) compare(o OutageGroup) int {
	return cmp.Or(g.Network.Addr().Compare(o.Network.Addr()), g.Gateway.Compare(o.Gateway), cmp.Compare(g.Site, o.Site))
}

// common returns the fields in which two groups agree.
func (g OutageGroup) common(o OutageGroup) OutageGroup {
	return OutageGroup{ifEqual(g.Site, o.Site), ifEqual(g.Gateway, o.Gateway), ifEqual(g.Network, o.Network)}
}

func ifEqual[T comparable](a, b T) (both T) {
	if a == b {
		return a
	}
	return both
}

// sourceNetwork returns the /24 or /48 of an address.
func sourceNetwork(a netip.Addr) netip.Prefix {
	bits := 48
	a = a.Unmap()
	if a.Is4() {
		bits = 24
	}
	p, _ := a.Prefix(bits) // the length is valid
	return p
}

// Outage is many devices that have fallen silent together.
type Outage struct {
	Group   OutageGroup             // has at most one field set; the zero value is the whole cluster
	Shared  OutageGroup             // all that Devices have in common
	At      time.Time               // when the last of Devices was last heard
	Devices map[model.Key]time.Time // when each device was last heard
	Of      int                     // the devices of Group that were connected then, or have connected since
}

// sighting is where and when a device was last heard.
type sighting struct {
	device model.Key
	silent time.Time // zero: the device is still heard
	OutageGroup
}

// finder finds outages. The zero value has not searched yet.
type finder struct {
	outages  []Outage
	searched time.Time
}

// find replaces f.outages. It reorders the sightings. An outage has at least the given number of devices.
func (f *finder) find(all []sighting, least int, now time.Time) {
	slices.SortFunc(all, func(a, b sighting) int { return a.silent.Compare(b.silent) })
	groups := map[OutageGroup][]*sighting{}
	for i := range all {
		s := &all[i]
		if !s.silent.IsZero() && now.Sub(s.silent) > outageLife+leadTime+burstTime {
			continue
		}
		groups[OutageGroup{}] = append(groups[OutageGroup{}], s)
		for _, g := range [...]OutageGroup{{Site: s.Site}, {Gateway: s.Gateway}, {Network: s.Network}} {
			if g != (OutageGroup{}) {
				groups[g] = append(groups[g], s)
			}
		}
	}
	maps.DeleteFunc(groups, func(_ OutageGroup, members []*sighting) bool { return len(members) < least })
	var found []Outage
	// the cluster, sites, gateways, networks
	for _, g := range slices.SortedFunc(maps.Keys(groups), OutageGroup.compare) {
		need := least
		if g.Network.IsValid() {
			need *= networkFactor
		}
		if o, ok := burst(groups[g], need, now); ok && f.isCurrent(g, o.At) && !o.coveredBy(found) {
			o.Group = g
			found = append(found, o)
		}
	}
	f.outages = found
	f.searched = now
}

// isCurrent reports whether a burst is new, or was an outage at the last search. An old burst must not become an outage
// merely because the other devices of its group have moved to another gateway or network.
func (f *finder) isCurrent(g OutageGroup, at time.Time) bool {
	return at.After(f.searched.Add(-2*reportAfter)) || slices.ContainsFunc(f.outages, func(o Outage) bool {
		return o.At.Sub(at).Abs() <= burstTime && (o.Group == g || o.Group == OutageGroup{})
	})
}

// coveredBy reports whether most devices of o belong to one of the other outages.
func (o Outage) coveredBy(others []Outage) bool {
	return slices.ContainsFunc(others, func(other Outage) bool {
		n := 0
		for k := range o.Devices {
			if _, is := other.Devices[k]; is {
				n++
			}
		}
		return 2*n > len(o.Devices)
	})
}

// burst returns the largest outage among the members of a group, which must be sorted by the time of their silence.
func burst(members []*sighting, least int, now time.Time) (Outage, bool) {
	heard := 0
	for heard < len(members) && members[heard].silent.IsZero() {
		heard++
	}
	silent := members[heard:]
	var best []*sighting
	var of, lead, first int // silent[lead:first] precede the burst silent[first:last+1]
	for last, s := range silent {
		for s.silent.Sub(silent[first].silent) > burstTime {
			first++
		}
		for silent[first].silent.Sub(silent[lead].silent) > leadTime {
			lead++
		}
		n := last + 1 - first
		later := heard + len(silent) - last - 1
		age := now.Sub(s.silent)
		reportable := age >= reportAfter && age <= outageLife
		largeEnough := n >= max(least, len(best), burstShare*later) && n > first-lead
		if reportable && largeEnough {
			best = silent[first : last+1]
			of = n + later
		}
	}
	if best == nil {
		return Outage{}, false
	}
	o := Outage{Shared: best[0].OutageGroup, Devices: make(map[model.Key]time.Time, len(best)), Of: of}
	for _, s := range best {
		o.Shared = o.Shared.common(s.OutageGroup)
		o.At = s.silent
		o.Devices[s.device] = s.silent
	}
	return o, true
}
