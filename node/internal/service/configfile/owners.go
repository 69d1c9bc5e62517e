package configfile

import (
	"fmt"
	"maps"
	"slices"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/node/api"
	"gatemesh/node/internal/rules"
	"gatemesh/node/internal/service/accounts"
	"gatemesh/node/internal/service/settings"
)

// ownerByName finds the ID of an owner that w gives only by name. If the owner of the device "old" already has that
// name, w keeps that owner, so a later user with the name of a removed user does not inherit devices. old may be nil.
func ownerByName(w *api.ConfigDevice, old *model.Device, people settings.PeopleFunc) error {
	if w.Owner == nil || w.Owner.ID != "" || w.Owner.Name == "" {
		return nil
	}
	if old != nil && old.Owner == w.Owner.Name {
		w.Owner = &api.Owner{ID: old.OwnerID, Name: old.Owner}
		return nil
	}
	all, err := people()
	if err != nil {
		return err
	}
	person, err := rules.FindPerson(all, w.Owner.Name)
	w.Owner = &api.Owner{ID: person.ID, Name: person.Name}
	return fault.About(fmt.Sprintf("owner of device %.70q", w.Name), err)
}

// ownedPlan holds the effects of disabled, enabled and removed owners on a document's devices.
type ownedPlan struct {
	edits    []cluster.DeviceEdit // the device edits, none of which enables the device of a disabled owner
	owned    []cluster.Owned
	disabled map[string]bool // by owner ID, after the change
	warnings []string
}

// planOwned makes the devices of a document follow their owners. The device of a disabled owner stays disabled whatever
// the document says. Otherwise applying the document a second time would change the device again.
func (s *Service) planOwned(users *userPlan, edits []cluster.DeviceEdit) (p ownedPlan, err error) {
	owners, err := s.store.Owners()
	if err != nil {
		return p, err
	}
	p.disabled = map[string]bool{}
	for _, o := range owners {
		p.disabled[o.ID] = o.Disabled
	}
	gains := map[string][]model.Device{} // for each owner whose devices must be updated, the edited devices
	for _, e := range users.edits {
		id := accounts.OwnerID(cluster.User{ID: e.ID})
		if e.Remove || e.Disabled != nil {
			p.disabled[id] = e.Remove || *e.Disabled
			gains[id] = nil
		}
	}
	var held, pending []string
	for _, e := range edits {
		if e.New != nil {
			d := edited(e)
			if e.Old != nil && e.New.Enabled && e.New.ChangesEnabled(e.Old) &&
				(p.disabled[d.OwnerID] || e.Old.Enrolment.Pending) {
				e.New.KeepState = true
				if p.disabled[d.OwnerID] {
					held = append(held, d.Name)
				} else {
					pending = append(pending, d.Name)
				}
				if len(describeEdit(e, nil).Fields) == 0 {
					continue
				}
			}
			if _, ok := gains[d.OwnerID]; ok || p.disabled[d.OwnerID] {
				gains[d.OwnerID] = append(gains[d.OwnerID], d)
			}
		}
		p.edits = append(p.edits, e)
	}
	if len(held) > 0 {
		p.warnings = []string{
			"these devices stay disabled, because their owners are disabled or removed: " + api.NameFew(held),
		}
	}
	if len(pending) > 0 {
		p.warnings = append(p.warnings, "these devices await `gatemesh device approve`: "+api.NameFew(pending))
	}
	if len(gains) > 0 {
		p.owned, err = s.ownedAfter(p, gains)
	}
	return p, err
}

// ownedAfter returns what each owner in gains owns after the device edits of p. The map gains holds each owner's edited
// devices.
func (s *Service) ownedAfter(p ownedPlan, gains map[string][]model.Device) (all []cluster.Owned, err error) {
	resources, err := s.cfg.Access.OwnedResources()
	isEdited := map[model.Key]bool{}
	for _, e := range p.edits {
		if e.Old != nil {
			isEdited[e.Old.Key] = true
		}
	}
	for _, id := range slices.Sorted(maps.Keys(gains)) {
		owned := resources[id].Of(id)
		devices := gains[id]
		for _, key := range owned.Devices {
			if d, err := s.store.Device(key); err == nil && !isEdited[key] {
				devices = append(devices, d)
			}
		}
		owned.Devices = nil
		for _, d := range devices {
			owned.Devices = append(owned.Devices, d.Key)
		}
		all = append(all, owned)
	}
	return all, err
}
