package placement

import (
	"net/netip"

	"gatemesh/cluster"
)

// Roaming is what a device did when another gateway than the one that it sends to last wrote to it.
type Roaming uint8

// The values of Roaming. They are sent to other gateways.
const (
	RoamingUnknown Roaming = iota // no other gateway has tried, or only through a pinhole
	Follows                       // it followed without a pinhole: any gateway reaches it
	Filtered                      // it did not follow without a pinhole, as behind a NAT
	Fixed                         // it did not follow even through a pinhole: its client does not roam
	Missed                        // it did not follow through a pinhole that may be out of date; Fixed after a second miss
)

// IgnoresPaths reports whether a device has not followed through a pinhole.
func (r Roaming) IgnoresPaths() bool { return r == Fixed || r == Missed }

// After returns what is known once a device has followed a gateway, or has not. pinhole: it had one to that gateway.
func (r Roaming) After(followed, pinhole bool) Roaming {
	switch {
	case followed && !pinhole:
		return Follows
	case followed && r.IgnoresPaths():
		return RoamingUnknown
	case followed:
		return r
	case r == Fixed:
		return Fixed
	case pinhole:
		return Missed
	}
	return Filtered
}

// RoamingAt returns what is still known of the device when it is at that address: another network has another router.
func (s Session) RoamingAt(at netip.AddrPort) Roaming {
	if s.Roaming != Fixed && at.Addr() != s.Endpoint.Addr() {
		return RoamingUnknown
	}
	return s.Roaming
}

// Front returns the gateway that the device sends to.
func (s Session) Front() cluster.GatewayID {
	if s.Proxy.IsZero() {
		return s.Owner
	}
	return s.Proxy
}

// WorthProxying reports whether a pinned device should go to the target that Choose has drawn, although this gateway must
// then pass its datagrams on. That costs about half of what serving costs and adds a hop, so this gateway must be unable
// to take the device, or be ahead of the target by an eighth and two sessions.
func WorthProxying(own, target Load) bool {
	if own.isFull() || own.Standby && !target.Standby {
		return true
	}
	own.Sessions -= own.Sessions/8 + 2
	return own.share() > target.share()
}
