package service

import (
	"cmp"
	"fmt"
	"slices"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/peers"
)

// missingMembers returns the other members that are neither alive nor presumed dead, with the names from the store.
func (s *Service) missingMembers(view peers.View) (missing []peers.Gateway) {
	admissions := s.store.Admissions()
	names := s.store.GatewayNames()
	for _, a := range admissions {
		if g := view.Of(gateway.IDOf(a.Key)); g.ID != s.self && !g.Alive() && a.PresumedDead.IsZero() {
			g.Name = gatewayName(g.ID, names)
			missing = append(missing, g)
		}
	}
	return missing
}

// offlineMembers returns the names of the missing members.
func (s *Service) offlineMembers() (names []string) {
	for _, g := range s.missingMembers(s.peers.View()) {
		names = append(names, g.Name)
	}
	return names
}

// presumedDead returns the sorted names of the members that are presumed dead.
func (s *Service) presumedDead() []string {
	dead := slices.DeleteFunc(s.membership.Members(), func(n gateway.ID) bool { return !s.membership.PresumedDead(n) })
	if len(dead) == 0 {
		return nil
	}
	return gatewayNames(dead, s.store.GatewayNames())
}

// awaitedGateways returns the current gateways that are not presumed dead.
func (s *Service) awaitedGateways() []model.Gateway {
	return slices.DeleteFunc(s.store.CurrentGateways(), func(g model.Gateway) bool {
		return s.membership.PresumedDead(g.Node)
	})
}

// gatewayName returns the name of a gateway, or its ID if none is known.
func gatewayName(id gateway.ID, names map[gateway.ID]string) string {
	return cmp.Or(names[id], id.String())
}

// gatewayNames returns the sorted names of gateways. The result is not nil.
func gatewayNames(all []gateway.ID, names map[gateway.ID]string) []string {
	out := make([]string, len(all))
	for i, n := range all {
		out[i] = gatewayName(n, names)
	}
	slices.Sort(out)
	return out
}

// distinctNames returns the gateways' names, with the ID appended to duplicates. Two series with the same labels would
// fail a scrape.
func distinctNames(gateways []model.Gateway) map[gateway.ID]string {
	names, uses := map[gateway.ID]string{}, map[string]int{}
	for _, g := range gateways {
		uses[g.Name]++
	}
	for _, g := range gateways {
		names[g.Node] = g.Name
		if uses[g.Name] > 1 || g.Name == "" {
			names[g.Node] += "/" + g.Node.String()
		}
	}
	return names
}

func roleOf(standby bool) string {
	if standby {
		return api.Standby
	}
	return api.Active
}

// protocolText returns the protocol versions that this program speaks, such as "2" or "2-3".
func protocolText() string {
	oldest, newest := mesh.Protocol()
	if oldest == newest {
		return fmt.Sprint(oldest)
	}
	return fmt.Sprintf("%d-%d", oldest, newest)
}

// Compatibility returns the protocol versions that this program speaks, such as "2-3", and the newest data format that
// it understands.
func Compatibility() (protocol string, format int) { return protocolText(), cluster.Format }
