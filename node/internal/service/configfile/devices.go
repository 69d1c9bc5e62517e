package configfile

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/node/api"
	"gatemesh/node/internal/rules"
	"gatemesh/node/internal/service/fleet"
	"gatemesh/node/internal/service/request"
	"gatemesh/node/internal/service/settings"
)

// configDevices returns the devices for a configuration document.
func (s *Service) configDevices(q api.ConfigQuery) []api.ConfigDevice {
	out := []api.ConfigDevice{}
	for _, d := range s.store.Devices() {
		if d.IsSelfAdded() && !q.AllDevices {
			continue
		}
		c := api.ConfigDevice{
			Name:        d.Name,
			Key:         model.KeyString(d.Key),
			Addresses:   fleet.AddressTexts(d.Device),
			Exact:       d.Exact,
			Networks:    fleet.ConvertNetworks[api.BranchNetwork](d.Networks),
			Enabled:     exportedEnabled(!d.Disabled),
			AddDisabled: !d.Enabled && !d.Disabled,
			Details:     fleet.APIDetails(d.Texts()),
		}
		if d.IsStandby() {
			c.StandbyFor = new(s.cfg.Fleet.PrimaryName(d.Device))
			c.Networks = nil // they follow the primary's
		}
		if d.Enrolment.Identity != "" {
			c.Identity = model.KeyString(d.ID)
		}
		if q.Secrets {
			c.PresharedKey = new(cluster.KeyText(d.PresharedKey))
		}
		out = append(out, c)
	}
	slices.SortFunc(out, func(a, b api.ConfigDevice) int {
		return cmp.Or(strings.Compare(a.Name, b.Name), strings.Compare(a.Key, b.Key))
	})
	return out
}

// changedDevices returns the edits that make the cluster's devices match the document in a. It assumes that the given
// settings have been applied.
func (s *Service) changedDevices(
	a *configRequest, settings map[string][]byte, people settings.PeopleFunc,
) ([]cluster.DeviceEdit, error) {
	if a.Config.Devices == nil {
		return nil, nil
	}
	have := make([]model.Device, 0, s.store.CountDevices())
	for _, d := range s.store.Devices() { // removals are listed in this order
		have = append(have, d.Device)
	}
	desired, err := s.desiredDevices(a, have, people)
	if err != nil {
		return nil, err
	}
	var staying []model.Device
	if !a.Config.AllDevices {
		have, staying = splitUnlistedSelfAdded(have, desired)
	}
	a.completeDevices(desired, have)
	if err := a.resolvePrimaries(desired, have); err != nil {
		return nil, err
	}
	pool, err := s.store.Pool()
	if err != nil {
		return nil, err
	}
	if prefix, err := model.ParsePool(string(settings[model.SettingPool])); err == nil {
		pool = pool.With(prefix)
	}
	planned, err := cluster.PlanDevices(have, desired, pool)
	if err != nil {
		return nil, err
	}
	var edits []cluster.DeviceEdit
	for _, e := range planned {
		if e.New == nil && a.keepsOmitted(e.Old) {
			staying = append(staying, *e.Old)
		} else {
			edits = append(edits, e)
		}
	}
	if err := checkStaying(staying, edits); err != nil {
		return nil, err
	}
	return edits, nil
}

// desiredDevices parses the devices of a document, and looks up the keys that none of the existing devices has.
func (s *Service) desiredDevices(
	a *configRequest, have []model.Device, people settings.PeopleFunc,
) ([]cluster.DesiredDevice, error) {
	c, err := s.cfg.Rulebook.Current()
	if err != nil {
		return nil, err
	}
	want := a.Config.Devices
	if a.Merge {
		if want, err = withOmittedKeys(want, have, rules.TrustOfDocument(c, a.Config)); err != nil {
			return nil, err
		}
	}
	known := newKnownDevices(have, s.store)
	own := s.cfg.Fleet.OwnKeys()
	now := s.cfg.Now()
	desired := make([]cluster.DesiredDevice, len(want))
	for i, w := range want {
		owned, returning, err := known.lookUp(&w)
		if err != nil {
			return nil, err
		}
		if err := ownerByName(&w, owned, people); err != nil {
			return nil, err
		}
		primary := w.StandbyFor
		w.StandbyFor = nil
		d, err := fleet.ParseDesired(w)
		if err != nil {
			return nil, err
		}
		if primary != nil {
			d.Details[model.DetailStandbyFor] = *primary // a name until resolvePrimaries
		}
		if err := fault.About(fmt.Sprintf("device %.70q", w.Name), own.Check(d.Key)); err != nil {
			return nil, err
		}
		d.Created = now // a rule identifies a new device by its key and creation time
		d.Origin = model.FromFile
		d.Return = returning
		desired[i] = d
	}
	matches, err := known.matchEntries(desired, have, a.Config.AllDevices)
	if err != nil {
		return nil, err
	}
	return a.completeStale(desired, matches, c), nil
}

// resolvePrimaries replaces the name of each standby's primary by the ID of the device that has the name after the apply.
func (a *configRequest) resolvePrimaries(want []cluster.DesiredDevice, have []model.Device) error {
	ids := sync.OnceValue(func() map[string]model.DeviceID { return a.idsByName(want, have) })
	for _, w := range want {
		name := w.Details[model.DetailStandbyFor]
		if name == "" || fleet.IsPrimaryID(name) {
			continue
		}
		id, ok := ids()[name]
		if !ok {
			return fault.Errorf(fault.Invalid, "list the primary router too, or delete the standby router from the file",
				"device %q is the standby router of %.64q, which would not exist", w.Name, name)
		}
		w.Details[model.DetailStandbyFor] = model.PrimaryText(id)
	}
	return nil
}

// idsByName returns the IDs of the devices that exist after the apply, by the names that they have then.
func (a *configRequest) idsByName(want []cluster.DesiredDevice, have []model.Device) map[string]model.DeviceID {
	matches := cluster.MatchDevices(have, want)
	listed := map[*model.Device]bool{}
	for _, old := range matches {
		listed[old] = true
	}
	ids := map[string]model.DeviceID{}
	for i := range have {
		if d := &have[i]; a.Merge && !listed[d] {
			ids[d.Name] = d.ID
		}
	}
	for i, old := range matches {
		ids[want[i].Name] = cluster.DeviceEdit{Old: old, New: &want[i]}.DeviceID()
	}
	return ids
}

// knownDevices finds the existing or removed device that an entry of a document stands for.
type knownDevices struct {
	byKey  map[model.Key]*model.Device
	former func() (*cluster.FormerKeys, error) // reads the store, so it is called only if needed
	people func() (model.People, error)        // before the document is applied; likewise
}

func newKnownDevices(have []model.Device, store *cluster.Store) knownDevices {
	byKey := make(map[model.Key]*model.Device, len(have))
	for i := range have {
		byKey[have[i].Key] = &have[i]
	}
	return knownDevices{
		byKey:  byKey,
		former: sync.OnceValues(store.FormerKeys),
		people: sync.OnceValues(store.People),
	}
}

// lookUp returns how w returns, which is zero if a device has the key of w. It gives w the keys of a removed device
// that makes its own keys. The first result is the device whose owner w keeps, see ownerByName; nil: none.
func (k knownDevices) lookUp(w *api.ConfigDevice) (owned *model.Device, r cluster.Return, err error) {
	key, err := model.ParseKey(w.Key)
	if err != nil {
		return nil, r, nil // ParseDesired reports it
	}
	if d := k.byKey[key]; d != nil {
		return d, r, nil
	}
	former, err := k.former()
	if err != nil {
		return nil, r, err
	}
	// an ID need not be a valid public key; invalid text matches no device
	identity, _ := request.ParseSecretKey(w.Identity)
	if r, err = former.ReturnOf(key, identity); err != nil || r.Former == nil {
		return k.holderWithOwner(former.Holders(key), w.Owner), r, err
	}
	if r.Former.Enrolment.Identity != "" {
		w.Key = model.KeyString(r.Former.Key)
		w.PresharedKey = nil
	}
	people, err := k.people()
	if err != nil {
		return nil, r, err
	}
	// Its owner may have been removed with it, and may now be added again. A person who has the name already inherits
	// no device.
	if r.Former.Enabled && len(people.Find(r.Former.Owner)) == 0 {
		return nil, r, nil
	}
	return &r.Former.Device, r, nil
}

// holderWithOwner returns an existing device among the holders whose owner has the given name, or nil.
func (k knownDevices) holderWithOwner(holders []cluster.FormerHolder, owner *api.Owner) *model.Device {
	for _, h := range holders {
		if d := k.byKey[h.Key]; d != nil && owner != nil && d.Owner == owner.Name {
			return d
		}
	}
	return nil
}

// splitUnlistedSelfAdded separates the self-added devices whose keys are not wanted from the other devices. A machine
// or a person has chosen the name, so an entry with that name and another key is not meant for that device.
func splitUnlistedSelfAdded(have []model.Device, want []cluster.DesiredDevice) (others, unlisted []model.Device) {
	listed := make(map[model.Key]bool, len(want))
	for i := range want {
		listed[want[i].Key] = true
	}
	for _, d := range have {
		if d.IsSelfAdded() && !listed[d.Key] {
			unlisted = append(unlisted, d)
		} else {
			others = append(others, d)
		}
	}
	return others, unlisted
}

// checkStaying fails if an edit gives a device the name or an address of a device that stays without being listed.
func checkStaying(staying []model.Device, edits []cluster.DeviceEdit) error {
	names := map[string]bool{}
	addresses := map[netip.Addr]string{}
	for _, d := range staying {
		names[d.Name] = true
		for _, a := range d.Addresses {
			addresses[a] = d.Name
		}
	}
	for _, e := range edits {
		if e.New == nil {
			continue
		}
		if names[e.New.Name] {
			return fault.Errorf(fault.Exists, "rename one of them",
				"the name %q is already used by a device that is not in the file", e.New.Name)
		}
		for _, a := range e.New.Addresses {
			if other, ok := addresses[a]; ok {
				return &cluster.AddressError{Device: e.New.Name, Address: a, Reason: "belongs to " + other}
			}
		}
	}
	return nil
}

// lostAddressWarnings warns of the restored devices that are to keep an address which another device has or gets.
func lostAddressWarnings(have []*model.DeviceRecord, edits []cluster.DeviceEdit) []string {
	taken := sync.OnceValue(func() map[netip.Addr]bool {
		all := map[netip.Addr]bool{}
		for _, d := range have {
			for _, a := range d.Addresses {
				all[a] = true
			}
		}
		for _, e := range edits {
			if e.New == nil {
				continue
			}
			for _, a := range e.New.Addresses {
				all[a] = true
			}
		}
		return all
	})
	var names []string
	for _, e := range edits {
		if e.Old != nil || e.New.Former == nil {
			continue
		}
		isLost := func(a netip.Addr) bool { return !slices.Contains(e.New.Addresses, a) && taken()[a] }
		if slices.ContainsFunc(edited(e).Addresses, isLost) {
			names = append(names, e.New.Name)
		}
	}
	if names == nil {
		return nil
	}
	return []string{"these devices need new files, because other devices have their addresses: " + api.NameFew(names)}
}

// withOwnKeys returns a copy of the wanted devices in which each existing device that makes its own keys has its
// present keys.
func (s *Service) withOwnKeys(want []api.ConfigDevice) []api.ConfigDevice {
	if !slices.ContainsFunc(want, func(w api.ConfigDevice) bool { return w.Identity != "" }) {
		return want
	}
	keyOf := map[string]string{}
	for _, d := range s.store.Devices() {
		if d.Enrolment.Identity != "" {
			keyOf[model.KeyString(d.ID)] = model.KeyString(d.Key)
		}
	}
	want = slices.Clone(want)
	for i, w := range want {
		if key, ok := keyOf[w.Identity]; ok {
			want[i].Key = key
			want[i].PresharedKey = nil
		}
	}
	return want
}

// withOmittedKeys returns a copy of the wanted devices, with missing keys filled in from the existing devices of the
// same names.
func withOmittedKeys(want []api.ConfigDevice, have []model.Device, trust rules.NameTrust) ([]api.ConfigDevice, error) {
	byName := map[string][]model.Device{}
	for _, d := range have {
		byName[d.Name] = append(byName[d.Name], d)
	}
	want = slices.Clone(want)
	for i, w := range want {
		if w.Key != "" {
			continue
		}
		same := byName[w.Name]
		if len(same) != 1 {
			return nil, fault.Errorf(fault.Invalid, "check the name; `gatemesh device add` makes keys for new devices",
				"device %q has no key in the file, and %d devices have that name", w.Name, len(same))
		}
		if err := trust.Check(same[0]); err != nil {
			return nil, err
		}
		want[i].Key = model.KeyString(same[0].Key)
	}
	return want, nil
}

// primaryNames returns the names of the branches before and after the edits, by the text of DetailStandbyFor.
func (s *Service) primaryNames(edits []cluster.DeviceEdit) map[string]string {
	names := map[string]string{}
	for _, b := range s.store.Branches() {
		if d, err := s.store.DeviceRecord(b.Key); err == nil { // else it was removed meanwhile
			names[model.PrimaryText(d.ID)] = d.Name
		}
	}
	for _, e := range edits {
		if e.New != nil && len(e.New.Networks) > 0 {
			names[model.PrimaryText(e.DeviceID())] = e.New.Name
		}
	}
	return names
}

// describeEdit describes an edit without revealing secrets. The map is from primaryNames, and may be nil.
func describeEdit(e cluster.DeviceEdit, primaries map[string]string) api.ConfigChange {
	switch {
	case e.New == nil:
		return api.ConfigChange{What: api.Removed, Object: "device " + e.Old.Name}
	case e.Old == nil:
		return api.ConfigChange{What: api.Added, Object: "device " + e.New.Name}
	}
	c := api.ConfigChange{What: api.Changed, Object: "device " + e.Old.Name}
	field := func(name string, differs bool, was, is any) {
		if differs {
			c.Fields = append(c.Fields, fmt.Sprintf("%s: %v → %v", name, was, is))
		}
	}
	field("name", e.Old.Name != e.New.Name, e.Old.Name, e.New.Name)
	field("key", e.Old.Key != e.New.Key, model.KeyString(e.Old.Key), model.KeyString(e.New.Key))
	field("addresses", e.New.ChangesAddresses(e.Old), e.Old.Addresses, e.New.Addresses)
	field("networks", e.New.ChangesNetworks(e.Old), e.Old.Networks, e.New.Networks)
	field("enabled", e.New.ChangesEnabled(e.Old), !e.New.Enabled, e.New.Enabled)
	had := e.Old.Texts()
	for _, name := range slices.Sorted(maps.Keys(e.New.Details)) {
		was, is := had[name], e.New.Details[name]
		field(name, was != is, cmp.Or(primaries[was], was, "none"), cmp.Or(primaries[is], is, "none"))
	}
	if k := e.New.PresharedKey; k != nil && !bytes.Equal(k[:], e.Old.PresharedKey[:]) {
		c.Fields = append(c.Fields, "preshared key")
	}
	return c
}
