package cluster

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
)

// touchesRouter reports whether a request gives networks, a primary or a probe address.
func touchesRouter(networks []model.BranchNetwork, details map[string]string) bool {
	_, hasPrimary := details[model.DetailStandbyFor]
	_, hasProbe := details[model.DetailProbe]
	return hasPrimary || hasProbe || networks != nil
}

// routerWrite records a request that gives a device networks, a primary or a probe address.
type routerWrite struct {
	networks []model.BranchNetwork // nil: not given
}

// putNetworksAndDetails writes the details of a device that the transaction has read, and its networks unless they are
// nil. A device that ceases to be a standby loses its probe address, and has only the given networks.
func (t *tx) putNetworksAndDetails(r ref, networks []model.BranchNetwork, details map[string]string) error {
	if !touchesRouter(networks, details) {
		return t.putDetails(r, details)
	}
	was := claimedDevice(r, t.Stored(r))
	if err := t.putDetails(r, details); err != nil {
		return err
	}
	if len(networks) > MaxNetworks {
		return &LimitError{What: fmt.Sprintf("number of networks of device %q", was.Name), Got: len(networks), Max: MaxNetworks}
	}
	fields := map[string][]byte{}
	switch isStandby := detailsOf(t.Stored(r)).IsStandby(); {
	case isStandby && len(was.Networks) > 0:
		if networks == nil {
			return fault.Errorf(fault.Invalid, fmt.Sprintf("first run `gatemesh device set %s --networks none`", was.Name),
				"device %q is a branch, so it cannot become a standby router", was.Name)
		}
		fields[fieldNetworks] = nil
		if len(networks) == 0 { // it has given up its own, and will have the primary's
			networks = nil
		}
	case isStandby:
	case was.IsStandby():
		fields[fieldNetworks] = []byte(joinNetworks(networks))
		fields[model.DetailProbe] = nil
	case details[model.DetailProbe] != "":
		return fault.Errorf(fault.Invalid, "add --standby-for with the name of the branch's primary router",
			"device %q has a probe address, but is no standby router", was.Name)
	case networks != nil && !slices.Equal(networks, was.Networks): // an unchanged claim keeps its age
		fields[fieldNetworks] = []byte(joinNetworks(networks))
	}
	if t.routers == nil {
		t.routers = map[ref]*routerWrite{}
	}
	t.routers[r] = &routerWrite{networks: networks}
	t.Touch(r) // so that the draft checks the networks of an unchanged standby
	return t.PutChanged(r, fields)
}

// changeRouter applies change c to one device. A probe address that is given for a primary goes to its standby.
func (w Writer) changeRouter(ctx context.Context, key model.Key, c DeviceChange) error {
	now := w.store.now()
	steps := []step{func(t *tx) error { return t.changeDevice(key, c, now) }}
	if b := w.store.Branch(key); b.HasStandby() && c.Details[model.DetailProbe] != "" {
		probe := DeviceChange{Details: map[string]string{model.DetailProbe: c.Details[model.DetailProbe]}}
		c.Details = maps.Clone(c.Details)
		delete(c.Details, model.DetailProbe)
		steps = append(steps, func(t *tx) error { return t.changeDevice(b.Standby.Key, probe, now) })
	}
	return w.checkingResult().update(ctx, sequence(steps))
}

// changesRouter reports whether a request has given the device other networks, another primary or another probe
// address.
func (d *draftDevice) changesRouter() bool {
	if d.router == nil || d.After == nil || !d.isRouter() {
		return false
	}
	return !d.keepsClaim() || d.Before.Probe != d.After.Probe
}

// checkStandbys returns a *fault.Error if a request leaves a standby that does not fit its primary. The removal of a
// primary is not refused.
func (d *draft) checkStandbys(claims []branchClaim) error {
	slices.SortFunc(claims, func(a, b branchClaim) int { return strings.Compare(a.name, b.name) })
	byID := map[model.DeviceID]branchClaim{}
	standbys := map[model.DeviceID][]branchClaim{} // by the primary's ID
	for _, c := range claims {
		byID[c.id] = c
		if c.isStandby() {
			standbys[c.standbyFor] = append(standbys[c.standbyFor], c)
		}
	}
	for _, device := range d.devices {
		if device.router == nil || device.After == nil {
			continue
		}
		c := byID[device.After.ID]
		var affected []branchClaim
		if device.changesRouter() {
			affected = append([]branchClaim{c}, standbys[device.After.ID]...)
		}
		for _, standby := range filter(affected, branchClaim.isStandby) {
			if err := standby.checkFits(byID[standby.standbyFor], standbys[standby.standbyFor]); err != nil {
				return err
			}
		}
		if given := device.router.networks; c.isStandby() && given != nil && !slices.Equal(given, c.networks) {
			primary := byID[c.standbyFor].name
			return fault.Errorf(fault.Invalid, fmt.Sprintf("`gatemesh device set %s --networks PREFIX` changes both routers", primary),
				"standby router %q: it must have the networks of its primary router %q", c.name, primary)
		}
	}
	return nil
}

// checkFits returns a *fault.Error if the standby c does not fit its primary, which has the given standbys.
func (c branchClaim) checkFits(primary branchClaim, standbys []branchClaim) error {
	refuse := func(hint, format string, args ...any) error {
		return fault.Errorf(fault.Invalid, hint, "standby router %q: %s", c.name, fmt.Sprintf(format, args...))
	}
	others := filter(standbys, func(o branchClaim) bool { return o.id != c.id })
	switch {
	case primary.isStandby():
		return refuse("name the branch's primary router", "%q is a standby router itself", primary.name)
	case len(primary.networks) == 0:
		return refuse(fmt.Sprintf("name a device with networks behind it, or end the role: `gatemesh device set %s --standby-for ''`", c.name),
			"its primary router would be no branch")
	case len(others) > 0:
		return refuse(fmt.Sprintf("a branch has one standby router; `gatemesh device set %s --standby-for ''` ends that role", others[0].name),
			"branch %q also has the standby router %q", primary.name, others[0].name)
	case !c.probe.IsValid():
		return refuse("add --probe with the address of a host in the branch that answers pings", "it needs a probe address")
	case !primary.contains(c.probe):
		return refuse("give --probe an address in the branch's networks; of a mapping PREFIX=LAN, an address in PREFIX",
			"the probe address %s is not in the networks of branch %q", c.probe, primary.name)
	}
	return nil
}

// fieldStandbyNetworks is neither read nor written. Stores of 0.1.0 and 0.2.0 have it in each standby router, so it stays
// declared, which keeps it out of the audit log and of reviews.
const fieldStandbyNetworks = "standby-networks"
