// Package members names the gateways of a cluster, and lists the members that are missing.
package members

import (
	"cmp"
	"fmt"
	"slices"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/membership"
	"gatemesh/node/internal/peers"
)

// Config holds the dependencies of a List. All fields are required.
type Config struct {
	Self       gateway.ID
	Store      *cluster.Store
	Membership *membership.Manager
	Peers      *peers.Tracker
}

// List finds the members that are missing.
type List struct {
	cfg   Config
	store *cluster.Store
}

// New returns a List.
func New(cfg Config) *List {
	return &List{cfg: cfg, store: cfg.Store}
}

// Missing returns the other members that are neither alive nor presumed dead, with the names from the store.
func (s *List) Missing(view peers.View) (missing []peers.Gateway) {
	admissions := s.store.Admissions()
	names := s.store.GatewayNames()
	for _, a := range admissions {
		if g := view.Of(gateway.IDOf(a.Key)); g.ID != s.cfg.Self && !g.Alive() && a.PresumedDead.IsZero() {
			g.Name = Name(g.ID, names)
			missing = append(missing, g)
		}
	}
	return missing
}

// MissingNames returns the names of the missing members.
func (s *List) MissingNames() (names []string) {
	for _, g := range s.Missing(s.cfg.Peers.View()) {
		names = append(names, g.Name)
	}
	return names
}

// Unreachable returns the sorted names of the missing members that are not known to have exited. They have failed, or
// serve devices on the other side of a split.
func (s *List) Unreachable() (names []string) {
	for _, g := range s.Missing(s.cfg.Peers.View()) {
		if !g.Exited() {
			names = append(names, g.Name)
		}
	}
	slices.Sort(names)
	return names
}

// PresumedDead returns the sorted names of the members that are presumed dead.
func (s *List) PresumedDead() []string {
	dead := slices.DeleteFunc(s.cfg.Membership.Members(), func(n gateway.ID) bool {
		return !s.cfg.Membership.PresumedDead(n)
	})
	if len(dead) == 0 {
		return nil
	}
	return Names(dead, s.store.GatewayNames())
}

// Awaited returns the current gateways that are not presumed dead.
func (s *List) Awaited() []model.Gateway {
	return slices.DeleteFunc(s.store.CurrentGateways(), func(g model.Gateway) bool {
		return s.cfg.Membership.PresumedDead(g.Node)
	})
}

// Name returns the name of a gateway, or its ID if none is known.
func Name(id gateway.ID, names map[gateway.ID]string) string {
	return cmp.Or(names[id], id.String())
}

// Names returns the sorted names of gateways. The result is not nil.
func Names(all []gateway.ID, names map[gateway.ID]string) []string {
	out := make([]string, len(all))
	for i, n := range all {
		out[i] = Name(n, names)
	}
	slices.Sort(out)
	return out
}

// DistinctNames returns the gateways' names, with the ID appended to duplicates. Two series with the same labels would
// fail a scrape.
func DistinctNames(gateways []model.Gateway) map[gateway.ID]string {
	names := map[gateway.ID]string{}
	uses := map[string]int{}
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

// RoleOf returns a gateway's role as the API shows it.
func RoleOf(standby bool) string {
	if standby {
		return api.Standby
	}
	return api.Active
}

// ProtocolText returns the protocol versions that this program speaks, such as "2" or "2-3".
func ProtocolText() string {
	oldest, newest := mesh.Protocol()
	if oldest == newest {
		return fmt.Sprint(oldest)
	}
	return fmt.Sprintf("%d-%d", oldest, newest)
}

// Compatibility returns the protocol versions that this program speaks, such as "2-3", and the newest data format that
// it understands.
func Compatibility() (protocol string, format int) { return ProtocolText(), cluster.Format }
