package devicefile

import (
	"slices"

	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
)

// SetNetworks sets the field Networks of each gateway.
func (all Gateways) SetNetworks(networks []model.Network) {
	for i, g := range all {
		all[i].Networks = map[string]bool{}
		for _, n := range networks {
			if slices.Contains(n.Via, g.Node) {
				all[i].Networks[n.Name] = true
			}
		}
	}
}

// withExits returns the backup gateways of file f, with exits in the place of other gateways if that gives more
// networks an exit. In a split the side with the exits serves the devices, and it reaches a device behind a NAT only if
// the device sends to one of its gateways. An exit that is down counts too, because a file outlasts an outage.
func (all Gateways) withExits(device model.Key, f model.DeviceFile) []model.BackupGateway {
	if !slices.ContainsFunc(all, func(g Gateway) bool { return len(g.Networks) > 0 }) {
		return f.Backups
	}
	exits := slices.DeleteFunc(placement.Successors(device, gateway.ID{}, all.candidates(f)), func(n gateway.ID) bool {
		g := all.ByNode(n)
		return len(g.Networks) == 0 || !all.worksLikeEndpoint(g, f)
	})
	for range f.Backups {
		better := all.bestReplacement(f, exits)
		if better == nil {
			break
		}
		f.Backups = better
	}
	return f.Backups
}

// bestReplacement returns the backup gateways of file f with one of the exits in the place of another gateway, or nil
// if no replacement improves their coverage. The first backup gateway and a client's assigned gateway stay.
func (all Gateways) bestReplacement(f model.DeviceFile, exits []gateway.ID) (best []model.BackupGateway) {
	most := all.coverageOf(f.Backups)
	for _, n := range exits {
		exit := model.BackupGateway{Node: n, Endpoint: all.ByNode(n).Public}
		for i := len(f.Backups) - 1; i > 0 && !slices.Contains(f.Backups, exit); i-- {
			if f.Client != nil && all.ByNode(f.Backups[i].Node).Name == f.Client.Assigned {
				continue
			}
			next := f
			next.Backups = slices.Clone(f.Backups)
			next.Backups[i] = exit
			if c := all.coverageOf(next.Backups); c.exceeds(most) && !all.failsOverWorse(next, f) {
				most = c
				best = next.Backups
			}
		}
	}
	return best
}

// failsOverWorse reports whether file f lacks a second running gateway or a second site that the other file has.
func (all Gateways) failsOverWorse(f, other model.DeviceFile) bool {
	living := func(f model.DeviceFile) (n int) {
		for _, b := range f.Backups {
			if all.protects(b.Node, f) {
				n++
			}
		}
		return min(n, 2)
	}
	return living(f) < living(other) || (all.namesOneSite(f) && !all.namesOneSite(other))
}

// coverage counts the networks that have an exit among some gateways.
type coverage struct {
	networks int
	running  int // the networks that have a running exit among them
}

func (c coverage) exceeds(other coverage) bool {
	return c.networks > other.networks || (c.networks == other.networks && c.running > other.running)
}

func (all Gateways) coverageOf(backups []model.BackupGateway) (c coverage) {
	runs := map[string]bool{}
	for _, b := range backups {
		g := all.ByNode(b.Node)
		for name := range g.Networks {
			if g.Alive && !runs[name] {
				c.running++
			}
			runs[name] = runs[name] || g.Alive
		}
	}
	c.networks = len(runs)
	return c
}
