package cluster

import (
	"fmt"
	"net/netip"
	"slices"

	"gatemesh/cluster/model"
)

// A branch may have a second router, its standby. The standby stores only the primary's ID. Readers get it with the primary's
// networks, so that it has the file of a branch. But prefixes, rules and restrictions belong to the primary, whichever
// router carries the packets. So a standby without a primary has no networks, and routes nothing.

// Standby is the second router of a branch.
type Standby struct {
	Key   model.Key
	Name  string
	Probe netip.Addr // the host that is probed through both routers
	// Pairing identifies the two routers and their roles. It stays when a router gets a new key.
	Pairing uint16
}

// HasStandby reports whether the branch has a second router.
func (b Branch) HasStandby() bool { return b.Standby.Key != model.Key{} }

// BranchOf returns the entry in Branches of the branch that a device is a router of: the primary's entry for a standby, and
// otherwise the device's own entry or the zero value. It does no I/O.
func (s *Store) BranchOf(router model.Key) Branch {
	t := s.branches.table.Load()
	b := t.byKey[router]
	if b.Primary != (model.Key{}) {
		return t.byKey[b.Primary]
	}
	return b
}

// pairingOf returns Standby.Pairing, given the hybrid time at which the device became the standby.
func pairingOf(since uint64) uint16 {
	return uint16(since ^ since>>16 ^ since>>32 ^ since>>48)
}

func (c branchClaim) isStandby() bool { return c.standbyFor != model.DeviceID{} }

// addStandbys adds an entry for each standby among the claims, which are sorted by age. The table has the entries of all other
// claims, in the same order. After a split a primary may have two standbys, of which the older is used.
func (t *branchTable) addStandbys(claims []branchClaim) {
	primaries := map[model.DeviceID]int{} // indices in t.all and in own
	own := filter(claims, func(c branchClaim) bool { return !c.isStandby() })
	for i, c := range own {
		primaries[c.id] = i
	}
	for _, c := range claims {
		if !c.isStandby() {
			continue
		}
		b := Branch{Key: c.key, Name: c.name}
		switch i, ok := primaries[c.standbyFor]; {
		case !ok:
			b.Misfit = MisfitNoPrimary
		case t.all[i].HasStandby():
			b.Unusable = c.refusals(fmt.Sprintf("belongs to branch %q, which has the standby %q", t.all[i].Name, t.all[i].Standby.Name))
		default:
			b.Primary = t.all[i].Key
			if !own[i].contains(c.probe) {
				b.Misfit = fmt.Sprintf("has no probe address in the networks of branch %q", own[i].name)
			}
			t.all[i].Standby = Standby{Key: c.key, Name: c.name, Probe: c.probe, Pairing: c.pairing}
		}
		t.all = append(t.all, b)
		t.reserved = append(t.reserved, b.Reserved()...)
	}
}

// MisfitNoPrimary is the [Branch.Misfit] of a standby that routes nothing.
const MisfitNoPrimary = "belongs to a branch whose primary router is gone"

// contains reports whether an address, as the cluster sees it, is in the claimed networks.
func (c branchClaim) contains(a netip.Addr) bool {
	return slices.ContainsFunc(c.networks, func(n model.BranchNetwork) bool { return n.Prefix.Contains(a) })
}

// refusals returns an error with the same reason for each network of the claim.
func (c branchClaim) refusals(reason string) (all []*BranchError) {
	for _, n := range c.networks {
		all = append(all, &BranchError{Device: c.name, Network: n.Prefix.Masked(), Reason: reason})
	}
	return all
}

// NetworksOf returns the networks that the standby of a device has. They must not be modified.
func (s *Store) NetworksOf(primary model.DeviceID) []model.BranchNetwork {
	s.devices.mu.RLock()
	defer s.devices.mu.RUnlock()
	return s.devices.networksOf(primary)
}

// networksOf is like Store.NetworksOf, but the caller must hold x.mu.
func (x *deviceTable) networksOf(primary model.DeviceID) []model.BranchNetwork {
	if d := x.withID(primary); d != nil && !d.IsStandby() {
		return d.Networks
	}
	return nil
}

// followPrimary gives the standbys of a device its networks, and appends the affected keys to keys. The caller must hold
// x.mu.
func (x *deviceTable) followPrimary(keys []model.Key, primary model.DeviceID) []model.Key {
	for _, id := range slices.Clone(x.standbys[primary]) {
		next := *x.withID(id)
		if networks := x.networksOf(primary); !slices.Equal(next.Networks, networks) {
			next.Networks = networks
			keys = x.replace(keys, id, &next)
		}
	}
	return keys
}

// followPrimaries is followPrimary for a draft. It returns the standbys that only a change of their primary affects.
func (d *draft) followPrimaries() (others []DeviceOutcome) {
	x := &d.writer.store.devices
	x.mu.RLock()
	defer x.mu.RUnlock()
	networksOf := func(id model.DeviceID) []model.BranchNetwork {
		primary := d.byRef[refOfDevice(id)]
		if primary == nil {
			return x.networksOf(id)
		}
		if primary.After == nil || primary.After.IsStandby() {
			return nil
		}
		return primary.After.Networks
	}
	for _, device := range d.devices {
		if device.After != nil && device.After.IsStandby() {
			device.After.Networks = networksOf(device.After.StandbyFor)
		}
		for _, id := range x.standbys[model.DeviceID(device.ref.ID())] {
			before := x.withID(id)
			after := before.Device
			after.Networks = networksOf(after.StandbyFor)
			if d.byRef[refOfDevice(id)] == nil && !slices.Equal(before.Networks, after.Networks) {
				others = append(others, DeviceOutcome{Before: before, After: &after})
			}
		}
	}
	return others
}
