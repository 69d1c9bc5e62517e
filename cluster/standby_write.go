package cluster

import (
	"context"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
)

// DeviceID returns the ID that the device has after the edit, which must not be a removal. A new device gets another ID
// than its key only if that key has been replaced before. A standby with the wrong ID has no primary, and routes nothing.
func (e DeviceEdit) DeviceID() model.DeviceID { return e.claimBefore().id }

// claimBefore returns the claim of the device that an edit changes, removes or brings back.
func (e DeviceEdit) claimBefore() branchClaim {
	switch {
	case e.Old != nil:
		return claimOfBranch(e.Old, 0)
	case e.New.Former != nil:
		return claimOfBranch(&e.New.Former.Device, 0)
	}
	return branchClaim{id: e.New.Key}
}

// claimAfter returns the claim of the device after an edit that is no removal. The write refuses invalid details.
func (e DeviceEdit) claimAfter() branchClaim {
	c := e.claimBefore()
	c.key = e.New.Key
	c.name = e.New.Name
	if e.New.Networks != nil {
		c.networks = e.New.Networks
	}
	var details model.Details
	if text, ok := e.New.Details[model.DetailStandbyFor]; ok {
		if text != "" {
			_ = details.Parse(model.DetailStandbyFor, text)
		}
		c.standbyFor = details.StandbyFor
	}
	if text, ok := e.New.Details[model.DetailProbe]; ok {
		_ = details.Parse(model.DetailProbe, text)
		c.probe = details.Probe
	}
	return c
}

// changesRouter reports whether an edit writes other networks, another primary or another probe address.
func (e DeviceEdit) changesRouter() bool {
	if e.New == nil {
		return false
	}
	var was branchClaim
	if e.Old != nil {
		was = e.claimBefore()
	}
	is := e.claimAfter()
	return was.standbyFor != is.standbyFor || was.probe != is.probe || !slices.Equal(was.networks, is.networks)
}

// routerSet holds the branches and standbys as some edits would leave them.
type routerSet struct {
	byID     map[model.DeviceID]branchClaim
	standbys map[model.DeviceID][]branchClaim // by the primary's ID, sorted by name
}

func (x *branchIndex) routersAfter(edits []DeviceEdit) routerSet {
	r := routerSet{byID: map[model.DeviceID]branchClaim{}, standbys: map[model.DeviceID][]branchClaim{}}
	for _, c := range x.cloneClaims() {
		r.byID[c.id] = c
	}
	for _, e := range edits {
		if e.New == nil {
			delete(r.byID, e.Old.ID)
		} else {
			r.byID[e.DeviceID()] = e.claimAfter()
		}
	}
	for _, c := range r.byID {
		if c.isStandby() {
			r.standbys[c.standbyFor] = append(r.standbys[c.standbyFor], c)
		}
	}
	for _, all := range r.standbys {
		slices.SortFunc(all, func(a, b branchClaim) int { return strings.Compare(a.name, b.name) })
	}
	return r
}

// CompleteRouters returns the edits with what follows for branches that have two routers:
//
//   - A standby gets its primary's networks, unless its edit has networks. That may take a further edit.
//   - A device that ceases to be a standby loses its probe address, and its networks unless its edit has networks.
//
// It modifies the desired devices of the edits, and checks nothing; see CheckBranches.
func (s *Store) CompleteRouters(edits []DeviceEdit) ([]DeviceEdit, error) {
	routers := s.branches.routersAfter(edits)
	edited := map[model.DeviceID]bool{}
	for _, e := range edits {
		edited[e.DeviceID()] = true
		if e.New != nil {
			routers.complete(e)
		}
	}
	all := slices.Clip(edits)
	for _, e := range edits {
		if e.New == nil || e.New.Networks == nil {
			continue
		}
		for _, c := range routers.standbys[e.DeviceID()] {
			if edited[c.id] || slices.Equal(c.networks, e.New.Networks) {
				continue
			}
			standby, err := s.Device(c.key)
			if err != nil {
				return nil, err
			}
			want := &DesiredDevice{Name: c.name, Key: c.key, Networks: e.New.Networks, KeepState: true}
			all = append(all, DeviceEdit{Old: &standby, New: want})
		}
	}
	return all, nil
}

// complete implements CompleteRouters for the device of one edit.
func (r routerSet) complete(e DeviceEdit) {
	switch c := e.claimAfter(); {
	case c.isStandby() && e.New.Networks == nil:
		e.New.Networks = r.byID[c.standbyFor].networks
	case !c.isStandby() && e.claimBefore().isStandby():
		if e.New.Networks == nil {
			e.New.Networks = []model.BranchNetwork{}
		}
		e.New.Details = maps.Clone(e.New.Details)
		e.New.Details[model.DetailProbe] = ""
	}
}

// checkRouters returns a *fault.Error if an edit would leave a standby that does not fit its primary. The removal of a
// primary is not refused.
func (x *branchIndex) checkRouters(edits []DeviceEdit) error {
	if !slices.ContainsFunc(edits, DeviceEdit.changesRouter) {
		return nil
	}
	routers := x.routersAfter(edits)
	for _, e := range filter(edits, DeviceEdit.changesRouter) {
		c := e.claimAfter()
		if !c.isStandby() && c.probe.IsValid() {
			return fault.Errorf(fault.Invalid, "add --standby-for with the name of the branch's primary router",
				"device %q has a probe address, but is no standby router", c.name)
		}
		for _, standby := range append([]branchClaim{c}, routers.standbys[c.id]...) {
			if err := routers.checkStandby(standby); err != nil {
				return err
			}
		}
	}
	return nil
}

// checkStandby returns a *fault.Error if c is a standby that does not fit its primary.
func (r routerSet) checkStandby(c branchClaim) error {
	if !c.isStandby() {
		return nil
	}
	primary := r.byID[c.standbyFor]
	refuse := func(hint, format string, args ...any) error {
		return fault.Errorf(fault.Invalid, hint, "standby router %q: %s", c.name, fmt.Sprintf(format, args...))
	}
	others := filter(r.standbys[c.standbyFor], func(o branchClaim) bool { return o.id != c.id })
	switch {
	case primary.isStandby():
		return refuse("name the branch's primary router", "%q is a standby router itself", primary.name)
	case len(primary.networks) == 0:
		return refuse(fmt.Sprintf("name a device with networks behind it, or end the role: `gatemesh device set %s --standby-for ''`", c.name),
			"its primary router would be no branch")
	case len(others) > 0:
		return refuse(fmt.Sprintf("a branch has one standby router; `gatemesh device set %s --standby-for ''` ends that role", others[0].name),
			"branch %q also has the standby router %q", primary.name, others[0].name)
	case !slices.Equal(c.networks, primary.networks):
		return refuse(fmt.Sprintf("`gatemesh device set %s --networks PREFIX` changes both routers", primary.name),
			"it must have the networks of its primary router %q", primary.name)
	case !c.probe.IsValid():
		return refuse("add --probe with the address of a host in the branch that answers pings", "it needs a probe address")
	case !primary.contains(c.probe):
		return refuse("give --probe an address in the branch's networks; of a mapping PREFIX=LAN, an address in PREFIX",
			"the probe address %s is not in the networks of branch %q", c.probe, primary.name)
	}
	return nil
}

// contains reports whether an address, as the cluster sees it, is in the claimed networks.
func (c branchClaim) contains(a netip.Addr) bool {
	return slices.ContainsFunc(c.networks, func(n model.BranchNetwork) bool { return n.Prefix.Contains(a) })
}

// routerEdits returns the edits that change c makes to the networks and roles of a device and of its standby. The
// device's own edit is the first. A probe address that is given for a primary is written to its standby.
func (s *Store) routerEdits(key model.Key, c DeviceChange) ([]DeviceEdit, error) {
	d, err := s.Device(key)
	if err != nil {
		return nil, err
	}
	details, err := model.NormalDetails(c.Details)
	if err != nil {
		return nil, err
	}
	if details[model.DetailStandbyFor] != "" && !d.IsStandby() && len(d.Networks) > 0 {
		return nil, fault.Errorf(fault.Invalid, fmt.Sprintf("first run `gatemesh device set %s --networks none`", d.Name),
			"device %q is a branch, so it cannot become a standby router", d.Name)
	}
	edits := []DeviceEdit{{Old: &d, New: &DesiredDevice{Name: d.Name, Key: key, Networks: c.Networks, Details: details}}}
	if b := s.Branch(key); b.HasStandby() && details[model.DetailProbe] != "" {
		standby, err := s.Device(b.Standby.Key)
		if err != nil {
			return nil, err
		}
		probe := map[string]string{model.DetailProbe: details[model.DetailProbe]}
		delete(details, model.DetailProbe)
		edits = append(edits, DeviceEdit{Old: &standby, New: &DesiredDevice{Name: standby.Name, Key: standby.Key, Details: probe}})
	}
	return s.CompleteRouters(edits)
}

// touchesRouter reports whether the change has networks, a primary or a probe address.
func (c DeviceChange) touchesRouter() bool {
	_, hasPrimary := c.Details[model.DetailStandbyFor]
	_, hasProbe := c.Details[model.DetailProbe]
	return hasPrimary || hasProbe || c.Networks != nil
}

// changeRouter applies change c to one device, and what follows from c to the device's standby.
func (w Writer) changeRouter(ctx context.Context, key model.Key, c DeviceChange) error {
	edits, err := w.store.routerEdits(key, c)
	if err != nil {
		return err
	}
	now := w.store.now()
	steps := stepsFor(edits, func(t *tx, e DeviceEdit) error {
		var change DeviceChange
		if e.Old.Key == key {
			change = c
		}
		change.Networks = e.New.Networks
		change.Details = e.New.Details
		return t.changeDevice(e.Old.Key, change, now)
	})
	return w.claiming(ctx, Change{Devices: edits}, func() error { return w.update(ctx, sequence(steps)) })
}
