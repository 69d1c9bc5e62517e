package cluster

import (
	"fmt"
	"net/netip"
	"slices"

	"gatemesh/cluster/model"
)

// A branch may have a second router, its standby. The standby stores the same networks as the primary, so that it gets the
// file and the protections of a branch. But the standby's claim never takes effect: prefixes, rules and restrictions belong
// to the primary, whichever router carries the packets. So a standby without a primary routes nothing.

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
			b.Unusable = c.refusals("belongs to a branch whose primary router is gone")
		case t.all[i].HasStandby():
			b.Unusable = c.refusals(fmt.Sprintf("belongs to branch %q, which has the standby %q", t.all[i].Name, t.all[i].Standby.Name))
		default:
			b.Primary = t.all[i].Key
			b.Misfit = c.misfit(own[i])
			t.all[i].Standby = Standby{Key: c.key, Name: c.name, Probe: c.probe, Pairing: c.pairing}
		}
		t.all = append(t.all, b)
		t.reserved = append(t.reserved, b.Reserved()...)
	}
}

// misfit returns Branch.Misfit for a standby.
func (c branchClaim) misfit(primary branchClaim) string {
	switch {
	case !slices.Equal(c.networks, primary.networks):
		return fmt.Sprintf("has other networks than its primary router %q", primary.name)
	case !primary.contains(c.probe):
		return fmt.Sprintf("has no probe address in the networks of branch %q", primary.name)
	}
	return ""
}

// refusals returns an error with the same reason for each network of the claim.
func (c branchClaim) refusals(reason string) (all []*BranchError) {
	for _, n := range c.networks {
		all = append(all, &BranchError{Device: c.name, Network: n.Prefix.Masked(), Reason: reason})
	}
	return all
}

// fieldStandbyNetworks holds a standby's copy of its primary's networks, in the form of fieldNetworks. It is a field of its
// own, so that the copy never becomes a claim, even if one gateway ends the role while another changes the networks.
const fieldStandbyNetworks = "standby-networks"

// networksField returns the field that holds the networks of a device after the given details are written. Both arguments
// may be nil.
func networksField(e *entity, details map[string]string) string {
	primary, written := details[model.DetailStandbyFor]
	if primary != "" || (!written && e != nil && len(e.Value(model.DetailStandbyFor)) > 0) {
		return fieldStandbyNetworks
	}
	return fieldNetworks
}
