package network

import (
	"slices"
	"time"

	"gatemesh/node/internal/peers"
	"gatemesh/vpn"
)

// outage says for which gateways the flows of a network wait, because none of the network's gateways has been usable.
// A reset would gain nothing then: no exit could carry the next connection. The gateways of a site do not return at the
// same moment, so the first one that returns leaves the others restartWait to follow. The zero value is no outage.
type outage struct {
	awaited []vpn.PartnerID // never modified
	until   time.Time       // zero while no gateway is usable
}

// next returns the outage of a network that has these gateways now.
func (o outage) next(all []candidate, now time.Time) outage {
	var unusable []vpn.PartnerID
	for _, c := range all {
		if c.fitness == peers.Unfit || c.noLink {
			unusable = append(unusable, c.node)
		}
	}
	if len(unusable) == len(all) {
		return outage{awaited: unusable}
	}
	if o.until.IsZero() {
		o.until = now.Add(restartWait)
	}
	o.awaited = slices.DeleteFunc(unusable, func(id vpn.PartnerID) bool { return !slices.Contains(o.awaited, id) })
	if len(o.awaited) == 0 || !now.Before(o.until) {
		return outage{}
	}
	return o
}
