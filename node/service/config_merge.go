package service

import (
	"net/netip"
	"slices"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

// withOmitted returns a copy of want in which omitted keys and enabled states are filled in from the existing devices.
func withOmitted(want []api.ConfigDevice, have []cluster.Device) ([]api.ConfigDevice, error) {
	byKey, byName := map[string]cluster.Device{}, map[string][]cluster.Device{}
	for _, d := range have {
		byKey[cluster.KeyString(d.Key)], byName[d.Name] = d, append(byName[d.Name], d)
	}
	want = slices.Clone(want)
	for i := range want {
		w := &want[i]
		old, known := byKey[w.Key]
		if same := byName[w.Name]; !known && len(same) == 1 {
			old, known = same[0], true
		}
		if w.Key == "" && !known {
			return nil, api.Errorf(api.Invalid, "check the name; `gatemesh device add` makes keys for new devices",
				"device %q has no key in the file, and %d devices have that name", w.Name, len(byName[w.Name]))
		}
		if w.Key == "" {
			w.Key = cluster.KeyString(old.Key)
		}
		if w.Enabled == nil && known {
			w.Enabled = &old.Enabled
		}
	}
	return want, nil
}

// withoutRemovals drops the removals from a plan. It fails if a remaining edit takes the name or an address of a device that is
// now kept.
func withoutRemovals(edits []cluster.DeviceEdit) ([]cluster.DeviceEdit, error) {
	names, addresses := map[string]bool{}, map[netip.Addr]string{}
	for ; len(edits) > 0 && edits[0].New == nil; edits = edits[1:] {
		stays := edits[0].Old
		names[stays.Name] = true
		for _, a := range stays.Addresses {
			addresses[a] = stays.Name
		}
	}
	for _, e := range edits {
		if names[e.New.Name] {
			return nil, api.Errorf(api.Exists, "rename one of them", "a device that is not in the file is called %q, too", e.New.Name)
		}
		for _, a := range e.New.Addresses {
			if other, ok := addresses[a]; ok {
				return nil, &cluster.AddressError{Device: e.New.Name, Address: a, Reason: "belongs to " + other}
			}
		}
	}
	return edits, nil
}
