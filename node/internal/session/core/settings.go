package core

import (
	"net/netip"
	"slices"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
)

// Settings is the part of the cluster's configuration that a Core needs. It is immutable.
type Settings struct {
	Policy      string // see model.SettingPolicy
	Rebalance   bool   // see model.SettingRebalance
	AnyAddress  bool   // see model.SettingSteeringAddresses
	Preferences model.Preferences

	Members    map[gateway.ID]model.Gateway // only Node, Name, Site and Public are used
	Admissions []Admission                  // oldest first
	Exits      [][]gateway.ID               // the gateways of each network

	Balancers       map[gateway.ID]Balancer // of the members that have one
	ClientBalancers model.Balancers         // see model.SettingClientBalancers
	PublicName      string                  // see model.DNS
}

// Admission says when a gateway became a member.
type Admission struct {
	ID gateway.ID
	At time.Time
}

// Balancer is the load balancer in front of a gateway. The zero value means that there is none.
type Balancer struct {
	Address string // the public address that the gateways share
	Checked bool   // the balancer leaves out a gateway that is not ready, according to the cluster's setting

	Announced netip.Addr // the IP address of Address, if the gateways announce it to routers; otherwise zero
}

// siteOf returns the gateways at the same site as gateway n, or nil if n has no site.
func (s *Settings) siteOf(n gateway.ID) placement.Group {
	site := s.Members[n].Site
	if site == "" {
		return nil
	}
	return func(n gateway.ID) bool { return s.Members[n].Site == site }
}

// admitted returns when a gateway became a member, or the zero time.
func (s *Settings) admitted(n gateway.ID) time.Time {
	if i := slices.IndexFunc(s.Admissions, func(a Admission) bool { return a.ID == n }); i >= 0 {
		return s.Admissions[i].At
	}
	return time.Time{}
}
