package configfile

import (
	"slices"
	"sync"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/node/api"
	"gatemesh/node/internal/rules"
	"gatemesh/node/internal/service/request"
)

// An entry of a document finds its device by its ID, else by the device's present key, else by a key that the device has
// replaced, else by its name. A replaced key stays reserved for its device, so a key leads to one device. The exceptions
// come from a split, from the keys of removed devices, and from the time before keys were reserved. Then the name decides,
// and otherwise the entry is ambiguous.

// entry is a device of a document, with what the store knows about it.
type entry struct {
	*api.ConfigDevice
	id  model.DeviceID // zero: none
	key model.Key      // zero: omitted or invalid

	holder         *model.Device          // has the key; nil: none
	formerHolders  []cluster.FormerHolder // the other devices that have had the key
	cluster.Return                        // zero if there is a holder

	device     *model.Device   // for which the entry stands; nil: the entry adds a device, or is ambiguous
	ambiguous  bool            // the entry can only disable the candidates
	candidates []*model.Device // those for which no other entry stands
}

// isStale reports whether the entry's device cannot get the entry's key, because that key was replaced or revoked.
func (e *entry) isStale() bool {
	return e.device != nil && e.device.Key != e.key && (e.holder != nil || e.Blocked)
}

// matcher pairs the entries of a document with the existing devices.
type matcher struct {
	request *configRequest
	trust   rules.NameTrust
	former  func() (*cluster.FormerKeys, error) // reads the store, so it is called only if needed
	byID    map[model.DeviceID]*model.Device
	byKey   map[model.Key]*model.Device
	byName  map[string][]*model.Device
	entryOf map[*model.Device]*entry
}

// match returns the entries of a document. No two stand for one device.
func (s *Service) match(a *configRequest, have []model.Device, c *rules.Compiled) ([]entry, error) {
	m := matcher{
		request: a,
		trust:   rules.TrustOfDocument(c, a.Config),
		former:  sync.OnceValues(s.store.FormerKeys),
		byID:    make(map[model.DeviceID]*model.Device, len(have)),
		byKey:   make(map[model.Key]*model.Device, len(have)),
		byName:  make(map[string][]*model.Device, len(have)),
		entryOf: make(map[*model.Device]*entry, len(have)),
	}
	for i := range have {
		d := &have[i]
		m.byID[d.ID] = d
		m.byKey[d.Key] = d
		m.byName[d.Name] = append(m.byName[d.Name], d)
	}
	entries := make([]entry, len(a.Config.Devices))
	for i := range entries {
		entries[i].ConfigDevice = &a.Config.Devices[i]
	}
	// Each step sees all entries before the next begins, so that the stronger evidence claims a device first.
	steps := []func(*entry) error{m.lookUp, m.matchID, m.matchKey, m.matchReplacedKey, m.matchName, m.findCandidates}
	for _, step := range steps {
		for i := range entries {
			if e := &entries[i]; e.device == nil {
				if err := step(e); err != nil {
					return nil, err
				}
			}
		}
	}
	return entries, nil
}

// lookUp reads the entry's ID and key, and finds the devices that have had the key.
func (m *matcher) lookUp(e *entry) (err error) {
	if e.ID != "" {
		if e.id, err = request.ParseSecretKey(e.ID); err != nil { // an ID need not be a valid public key
			return fault.Errorf(fault.Invalid, "delete it, or copy it from an export", "device %.70q: its id is not valid", e.Name)
		}
	}
	e.key, _ = request.ParseSecretKey(e.Key) // ParseDesired reports an invalid key
	identity, _ := request.ParseSecretKey(e.Identity)
	if d := m.byID[identity]; d != nil && d.Enrolment.Identity != "" {
		e.id = d.ID
	}
	if d := m.byID[e.id]; d != nil && m.keepsKey(e, d) {
		e.key = d.Key
	}
	e.holder = m.byKey[e.key]
	if e.key == (model.Key{}) || e.namesHolder() {
		return nil
	}
	former, err := m.former()
	if err != nil {
		return err
	}
	e.formerHolders = former.Holders(e.key)
	if e.holder == nil {
		e.Return, err = former.ReturnOf(e.key, identity)
	}
	return err
}

// keepsKey reports whether an entry leaves the key to its device.
func (m *matcher) keepsKey(e *entry, d *model.Device) bool {
	return d.Enrolment.Identity != "" || (e.Key == "" && m.request.Merge)
}

// namesHolder reports whether an administrator has given the entry's name to the device with the entry's key.
func (e *entry) namesHolder() bool {
	return e.holder != nil && e.holder.NamedBy == cluster.NamedByAdmin && e.holder.Name == e.Name
}

func (m *matcher) claim(e *entry, d *model.Device) {
	e.device = d
	m.entryOf[d] = e
}

// wasAddedAgain reports whether somebody has given d the key, and perhaps the ID, of a device that was removed by hand.
func (m *matcher) wasAddedAgain(d *model.Device) (bool, error) {
	if d.NamedBy == cluster.NamedByAdmin {
		return false, nil
	}
	former, err := m.former()
	return err == nil && former.WasAddedAgain(d), err
}

func (m *matcher) matchID(e *entry) error {
	d := m.byID[e.id]
	if d == nil {
		return nil
	}
	if other := m.entryOf[d]; other != nil {
		return fault.Errorf(fault.Invalid, "delete the id of the entry that is a copy",
			"the devices %.70q and %.70q have the same id", other.Name, e.Name)
	}
	again, err := m.wasAddedAgain(d)
	if err != nil || again {
		return err
	}
	m.claim(e, d)
	if e.Key == "" && d.Enrolment.Identity == "" { // the entry accepts the present key, whoever has chosen it
		return m.trust.Check(*d)
	}
	return nil
}

func (m *matcher) matchKey(e *entry) error {
	d := e.holder
	if d == nil {
		return nil
	}
	if other := m.entryOf[d]; other != nil {
		if other.key == e.key {
			return &cluster.ExistsError{Field: "key", Value: model.KeyString(e.key)}
		}
		return nil
	}
	isOther := func(h cluster.FormerHolder) bool { return h.ID != d.ID }
	again, err := m.wasAddedAgain(d)
	if err == nil && !again && !slices.ContainsFunc(e.formerHolders, isOther) {
		m.claim(e, d)
	}
	return err
}

func (m *matcher) matchReplacedKey(e *entry) error {
	isOnlyHolder := len(e.formerHolders) == 1 && e.holder == nil && e.Former == nil
	for _, h := range e.formerHolders {
		d := m.byKey[h.Key]
		if d == nil || m.entryOf[d] != nil {
			continue
		}
		if isOnlyHolder || d.Name == e.Name {
			m.claim(e, d)
			break
		}
	}
	return nil
}

func (m *matcher) matchName(e *entry) error {
	named := m.byName[e.Name]
	if e.Key == "" && m.request.Merge {
		if len(named) == 0 {
			return fault.Errorf(fault.Invalid, "check the name; `gatemesh device add` makes keys for new devices",
				"device %q has no key in the file, and 0 devices have that name", e.Name)
		}
		if len(named) > 1 {
			e.candidates = named
			return nil
		}
		e.key = named[0].Key
		m.claim(e, named[0])
		return m.trust.Check(*named[0])
	}
	if e.holder != nil || (e.Former != nil && !e.Blocked) { // the key decides, or a removed device returns
		return nil
	}
	named = slices.DeleteFunc(slices.Clone(named), func(d *model.Device) bool {
		// a machine or a person has chosen the name of a self-added device, so an entry with another key does not mean it
		return m.entryOf[d] != nil || (d.IsSelfAdded() && !m.request.Config.AllDevices)
	})
	if len(named) == 1 {
		m.claim(e, named[0])
	} else {
		e.candidates = named
	}
	return nil
}

// findCandidates decides whether an entry without a device is ambiguous. It is not if it can add its device. The entry of a
// removed device can, so that it shields no device that has had its key since.
func (m *matcher) findCandidates(e *entry) error {
	isRemoved := func(h cluster.FormerHolder) bool { return m.byKey[h.Key] == nil }
	if e.holder != nil {
		e.candidates = append(e.candidates, e.holder)
	}
	if e.Former == nil && !slices.ContainsFunc(e.formerHolders, isRemoved) {
		for _, h := range e.formerHolders {
			if d := m.byKey[h.Key]; !slices.Contains(e.candidates, d) {
				e.candidates = append(e.candidates, d)
			}
		}
	}
	e.ambiguous = len(e.candidates) > 0
	e.candidates = slices.DeleteFunc(slices.Clone(e.candidates), func(d *model.Device) bool { return m.entryOf[d] != nil })
	return nil
}
