package cluster

import (
	"cmp"
	"io"
	"maps"
	"slices"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
)

// A backupRule declares what a backup restores of a kind.
type backupRule struct {
	// missing adds an entity of a backup to m, if the store lacks it. If it is nil, the entity cannot be chosen.
	missing func(m *MissingObjects, x savedEntity) error
}

// Values of kind.backup, for the kinds that cannot be chosen.
var (
	restoredWithAll = &backupRule{}
	neverRestored   = &backupRule{} // see crdt.Kind.NotRestored
)

// savedEntity is an entity in a backup and in the store.
type savedEntity struct {
	ref           ref
	saved, stored *entity

	txn        snapshot // the store
	membership *membership
}

// MissingObjects are the devices, networks, sets and rules that a backup has and the store lacks. They can be added as new
// writes.
type MissingObjects struct {
	// Devices are sorted by name. A device that was removed within UndoTime has its state at the removal. Any other
	// device has its state in the backup, but is disabled: the store no longer knows whether the device was restricted
	// between the backup and the removal.
	Devices  []RemovedDevice
	Networks []model.Network // by name; Via omits the gateways that have departed
	Sets     []model.SetEdit // by name; each adds all members of a set that has none
	Rules    []model.Rule    // with the expectations, by ID
}

// MissingObjects reads a whole backup, which may be of any epoch, and compares it with the store. Errors: those of
// ReadBackup.
func (s *Store) MissingObjects(backup io.Reader) (b Backup, missing MissingObjects, err error) {
	saved := map[ref]*entity{}
	b, err = ReadBackup(backup, func(part []byte) error {
		cells, err := crdt.DecodeCells(part)
		for _, c := range cells {
			if kindOf(c.Ref).backup.missing != nil {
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
			stored, err := txn.Entity(r)
			if err != nil {
				return err
			}
			if err := kindOf(r).backup.missing(&missing, savedEntity{r, saved[r], stored, txn, v}); err != nil {
				return err
			}
		}
		return nil
	})
	slices.SortStableFunc(missing.Devices, func(a, b RemovedDevice) int { return cmp.Compare(a.Name, b.Name) })
	slices.SortFunc(missing.Networks, func(a, b model.Network) int { return cmp.Compare(a.Name, b.Name) })
	slices.SortFunc(missing.Sets, func(a, b model.SetEdit) int { return cmp.Compare(a.Name, b.Name) })
	return b, missing, err
}

func missingRule(m *MissingObjects, x savedEntity) error {
	if !x.saved.Alive() || x.stored.Alive() {
		return nil
	}

	if rule, ok := decodeRule(x.ref.Kind(), x.ref.ID(), x.saved); ok {
		rule.Disabled = rule.Disabled || isRuleDisabled(x.stored)
		m.Rules = append(m.Rules, rule)
	}
	return nil
}

func missingNetwork(m *MissingObjects, x savedEntity) error {
	name := string(x.ref.ID())
	if !x.saved.Alive() || x.stored.Alive() || model.CheckName(name) != nil {
		return nil
	}

	n, err := x.membership.networkOf(x.txn, name, x.saved)
	m.Networks = append(m.Networks, n)
	return err
}

func missingSet(m *MissingObjects, x savedEntity) error {
	name, members := string(x.ref.ID()), membersOf(x.saved)
	if len(members) > 0 && len(membersOf(x.stored)) == 0 && model.CheckSetName(name) == nil {
		m.Sets = append(m.Sets, model.SetEdit{Name: name, Add: members})
	}
	return nil
}

func missingDevice(m *MissingObjects, x savedEntity) error {
	if !x.saved.Alive() {
		return nil
	}

	id, saved, stored := model.DeviceID(x.ref.ID()), x.saved, x.stored
	record, err := x.txn.Entity(removalKind.ref(id[:]))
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
