package placement

import (
	"net/netip"

	"gatemesh/internal/gateway"
)

// Roaming records how a device reacted the last time that a gateway other than its entry gateway sent to it directly.
// The device "followed" if it switched its endpoint to the sending gateway.
type Roaming uint8

// The values of Roaming. They are sent to other gateways.
const (
	RoamingUnknown Roaming = iota // untested, or tested only where a backup peer had opened a NAT mapping
	Follows                       // the device followed without a NAT mapping, so any gateway can reach it
	Filtered                      // the device had no NAT mapping and did not follow, as is usual behind a NAT
	Fixed                         // the device did not follow despite a NAT mapping, so its client does not roam
	// the device did not follow, but its NAT mapping may have been stale; a second miss means Fixed
	Missed
)

// IgnoresPaths reports whether the device failed to follow a gateway even though the device's NAT had a mapping for
// that gateway.
func (r Roaming) IgnoresPaths() bool { return r == Fixed || r == Missed }

// After returns the new state after a device has or has not followed a gateway. hasMapping says whether the device had
// a NAT mapping for that gateway.
func (r Roaming) After(followed, hasMapping bool) Roaming {
	switch {
	case followed && !hasMapping:
		return Follows
	case followed && r.IgnoresPaths():
		return RoamingUnknown
	case followed:
		return r
	case r == Fixed:
		return Fixed
	case hasMapping:
		return Missed
	}
	return Filtered
}

// Unanswered returns the new state after a device has not answered a gateway that took it over. The device may merely
// be switched off, so that disproves Follows and proves nothing else.
func (r Roaming) Unanswered() Roaming {
	if r == Follows {
		return RoamingUnknown
	}
	return r
}

// RoamingAt returns the Roaming state that applies when the device is at the given address. If the IP address differs
// from the session's, the device is behind another router, so the result is RoamingUnknown. The exception is Fixed,
// which describes the client and not the router.
//
// Follows also ends with the port. Other networks can lie behind the same IP address, and a firewall changes no address.
func (s Session) RoamingAt(at netip.AddrPort) Roaming {
	switch {
	case s.Roaming == Fixed, at == s.Endpoint:
		return s.Roaming
	case s.Roaming == Follows, at.Addr() != s.Endpoint.Addr():
		return RoamingUnknown
	}
	return s.Roaming
}

// SetEndpoint changes the endpoint of a row, and forgets what was known only of the former endpoint.
func (s *Session) SetEndpoint(at netip.AddrPort) {
	s.Roaming = s.RoamingAt(at)
	s.Endpoint = at
}

// Entry returns the entry gateway, which the device sends to: its proxy if it has one, otherwise its serving gateway.
func (s Session) Entry() gateway.ID {
	if s.Proxy.IsZero() {
		return s.Gateway
	}
	return s.Proxy
}

// WorthProxying reports whether a non-roaming device should go to the target picked by Choose, even though this gateway
// would have to proxy its traffic. Proxying costs about half as much as serving, and adds a hop. So it is worthwhile
// only in three cases. This gateway is full or draining. Or it is a standby gateway and the target is active. Or it
// would still be more loaded than the target after losing an eighth of its sessions and two more.
func WorthProxying(own, target Load) bool {
	if own.isFull() || (own.Standby && !target.Standby) {
		return true
	}
	own.Sessions -= own.Sessions/8 + 2
	return own.share() > target.share()
}
