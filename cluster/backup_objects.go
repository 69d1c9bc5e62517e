package cluster

import (
	"cmp"
	"io"
	"maps"
	"slices"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
)

// MissingObjects are the devices, networks and rules that a backup has and the store lacks. [Store.Apply] can add them
// as new writes.
type MissingObjects struct {
	// Devices are sorted by name. A device that was removed within UndoTime has its state at the removal. Any other
	// device has its state in the backup, but is disabled: the store no longer knows whether the device was restricted
	// between the backup and the removal.
	Devices  []RemovedDevice
	Networks []model.Network // by name; Via omits the gateways that have departed
	Rules    []model.Rule    // with the expectations, by ID
}

// MissingObjects reads a whole backup, which may be of any epoch, and compares it with the store. Errors: those of
// ReadBackup.
func (s *Store) MissingObjects(backup io.Reader) (b Backup, missing MissingObjects, err error) {
	saved := map[ref]*entity{}
	b, err = ReadBackup(backup, func(part []byte) error {
		cells, err := crdt.DecodeCells(part)
		for _, c := range cells {
			if isDevice(c.Ref) ||
				slices.Contains([]string{KindNetwork, model.KindRule, model.KindExpectation}, c.Ref.Kind()) {
				saved[c.Ref] = cmp.Or(saved[c.Ref], &entity{})
				saved[c.Ref].Merge(c.Cell)
			}
		}
		return err
	})
	if err != nil {
		return b, missing, err
	}
	err = s.viewMembership(func(txn snapshot, v *membership) error {
		for _, r := range slices.Sorted(maps.Keys(saved)) {
			if err := missing.add(txn, v, r, saved[r]); err != nil {
				return err
			}
		}
		return nil
	})
	slices.SortStableFunc(missing.Devices, func(a, b RemovedDevice) int { return cmp.Compare(a.Name, b.Name) })
	slices.SortFunc(missing.Networks, func(a, b model.Network) int { return cmp.Compare(a.Name, b.Name) })
	return b, missing, err
}

// add adds an entity of the backup, if the store lacks the entity.
func (m *MissingObjects) add(txn snapshot, v *membership, r ref, saved *entity) error {
	stored, err := txn.Entity(r)
	switch {
	case err != nil || !saved.Alive():
		return err
	case isDevice(r):
		return m.addDevice(txn, model.DeviceID(r.ID()), saved, stored)
	case stored.Alive():
	case r.Kind() != KindNetwork:
		if rule, ok := decodeRule(r.Kind(), r.ID(), saved); ok {
			rule.Disabled = rule.Disabled || stored.Elements(fieldRuleDisabled) != nil
			m.Rules = append(m.Rules, rule)
		}
	case model.CheckName(string(r.ID())) == nil:
		var n model.Network
		n, err = v.networkOf(txn, string(r.ID()), saved)
		m.Networks = append(m.Networks, n)
	}
	return err
}

func (m *MissingObjects) addDevice(txn snapshot, id model.DeviceID, saved, stored *entity) error {
	record, err := txn.Entity(removalKind.ref(id[:]))
	if err != nil {
		return err
	}
	state, recorded := decodeRemoval(record)
	if !recorded {
		state = stateOf(saved, addressesOf(saved))
		state.Sets[fieldOff] = append(state.Sets[fieldOff], []byte(offDisabled))
	}
	if state.isValid() && (!stored.Alive() || (recorded && state.hasEnrolledAgain(stored))) {
		m.Devices = append(m.Devices, state.removedDevice(id, stored))
	}
	return nil
}
