package configfile

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/node/api"
	"gatemesh/node/internal/rules"
)

// An entry of a document is stale if its key was replaced or revoked. The device keeps its keys, and the apply goes on,
// so that a person who gets a new file holds up no revocation.
//
// Whoever adds or renews a device can give it any free public key. So having a stale entry's key, now or formerly,
// does not prove that the entry is meant for the device. For example, a file lists "server" with the key K. The server
// gets a new key, and a user then adds her laptop with K. The entry must stay with the server, and give the laptop nothing.
//
// matchEntries finds the device for each stale entry. completeStale then limits what the entry may do to the device.

// entryMatch says how an entry relates to the existing devices. It is zero for an ordinary entry.
type entryMatch struct {
	device *model.Device // the device that has another key now, and for which the entry stands; nil: none
	proven bool          // more than a former key says that the entry is meant for device

	taker      *model.Device // the device that has got the entry's key after its removal or replacement; nil: none
	superseded bool          // another entry stands for the taker, so this entry is ignored
}

// matcher pairs the stale entries of a document with existing devices.
type matcher struct {
	known   knownDevices
	entries []cluster.DesiredDevice
	matches []entryMatch       // one for each entry
	stale   []int              // the indexes of the stale entries
	claimed map[model.Key]bool // the present keys of the devices for which an entry stands
}

// matchEntries returns the match of each entry. No device is found for two entries. allDevices says that the document
// also lists self-added devices.
func (k knownDevices) matchEntries(
	entries []cluster.DesiredDevice, have []model.Device, allDevices bool,
) ([]entryMatch, error) {
	m := matcher{
		known:   k,
		entries: entries,
		matches: make([]entryMatch, len(entries)),
		claimed: map[model.Key]bool{},
	}
	if err := m.findStale(); err != nil {
		return nil, err
	}
	if m.stale == nil {
		return m.matches, nil
	}
	former, err := k.former()
	if err != nil {
		return nil, err
	}
	// The strongest evidence comes first, because each step claims devices.
	m.matchFormerHolders(former, sameName)
	m.matchFormerHolders(former, assignedKey)
	m.matchFormerHolders(former, onlyHolder)
	m.matchTakers()
	m.matchByName(have, allDevices)
	return m.matches, nil
}

// findStale notes the stale entries and their takers. An entry claims the device with its key, unless that device is a
// taker with another name.
func (m *matcher) findStale() error {
	for i, entry := range m.entries {
		taker, err := m.known.takerOf(entry)
		if err != nil {
			return err
		}
		m.matches[i].taker = taker
		m.claimed[entry.Key] = taker == nil || taker.Name == entry.Name
		if entry.Blocked || taker != nil {
			m.stale = append(m.stale, i)
		}
	}
	return nil
}

// evidence is a reason to let an entry stand for a device that has had the entry's key.
type evidence int

const (
	sameName    evidence = iota // the device has the entry's name
	assignedKey                 // see [cluster.FormerHolder.Assigned]
	onlyHolder                  // no other device is known to have had the key
)

// matchFormerHolders gives each unmatched stale entry the former holder of its key for which there is the evidence.
func (m *matcher) matchFormerHolders(former *cluster.FormerKeys, e evidence) {
	for _, i := range m.stale {
		entry := m.entries[i]
		match := &m.matches[i]
		if match.device != nil {
			continue
		}
		if match.taker != nil && e != sameName {
			continue // only the same name outweighs the taker's present key
		}
		d := m.known.holderBy(e, entry, former.Holders(entry.Key))
		if d == nil || m.claimed[d.Key] {
			continue
		}
		match.device = d
		match.proven = e != onlyHolder
		m.claimed[d.Key] = true
	}
}

// holderBy returns the existing device among the former holders of an entry's key for which there is the evidence, or nil.
func (k knownDevices) holderBy(e evidence, entry cluster.DesiredDevice, holders []cluster.FormerHolder) *model.Device {
	for _, h := range holders {
		d := k.byKey[h.Key]
		if d == nil {
			continue // removed
		}
		switch {
		case e == sameName && d.Name == entry.Name,
			e == assignedKey && h.Assigned,
			e == onlyHolder && len(holders) == 1 && entry.Former == nil:
			return d
		}
	}
	return nil
}

// matchTakers lets each unmatched stale entry stand for its taker, unless another entry has claimed the taker.
func (m *matcher) matchTakers() {
	for _, i := range m.stale {
		match := &m.matches[i]
		if match.device != nil || match.taker == nil {
			continue
		}
		match.superseded = m.claimed[match.taker.Key] && match.taker.Name != m.entries[i].Name
		m.claimed[match.taker.Key] = true
	}
}

// matchByName gives each unmatched entry with a replaced or revoked key the unclaimed device with the entry's name.
func (m *matcher) matchByName(have []model.Device, allDevices bool) {
	unclaimed := slices.DeleteFunc(slices.Clone(have), func(d model.Device) bool {
		return m.claimed[d.Key] || (d.IsSelfAdded() && !allDevices)
	})
	for i, d := range cluster.MatchDevices(unclaimed, m.entries) {
		if match := &m.matches[i]; m.entries[i].Blocked && match.device == nil {
			match.device = d
			match.proven = true
		}
	}
}

// takerOf returns the device with the key of w, if w could give that device what was meant for an earlier holder of the
// key. Otherwise it returns nil.
func (k knownDevices) takerOf(w cluster.DesiredDevice) (*model.Device, error) {
	d := k.byKey[w.Key]
	if d == nil || (d.NamedBy == cluster.NamedByAdmin && d.Name == w.Name) {
		return nil, nil
	}
	former, err := k.former()
	if err != nil {
		return nil, err
	}
	isOther := func(h cluster.FormerHolder) bool { return h.ID != d.ID }
	if former.WasAddedAgain(d) || slices.ContainsFunc(former.Holders(w.Key), isOther) {
		return d, nil
	}
	return nil, nil
}

// completeStale returns the entries to apply, in the memory of want. A stale entry gets the present key of its device, and is
// reported as unresolved. Unless the match is proven and the device's name confirmed, the entry can only restrict the device.
func (a *configRequest) completeStale(
	want []cluster.DesiredDevice, matches []entryMatch, c *rules.Compiled,
) []cluster.DesiredDevice {
	trust := rules.TrustOfDocument(c, api.Config{}) // a stale entry confirms no name
	remaining := want[:0]
	var distrusted []string // names that no rule may use
	for i, w := range want {
		m := matches[i]
		d := cmp.Or(m.device, m.taker)
		if d == nil { // an ordinary entry, or a device that returns
			a.listed = append(a.listed, w.Key)
			remaining = append(remaining, w)
			continue
		}
		confirmed := trust.Check(*d) == nil // an administrator has chosen or confirmed the device's name
		trusted := confirmed && m.proven
		wouldRename := d.Name != w.Name
		if !confirmed || (wouldRename && !m.proven) {
			distrusted = append(distrusted, w.Name)
		}
		a.unresolved = append(a.unresolved, unresolved("device "+w.Name, m.reason(w, trusted)))
		if m.superseded {
			continue
		}
		w.Key = d.Key
		w.PresharedKey = nil
		w.Return = cluster.Return{}
		if !trusted {
			a.grantNothing(&w, d)
		}
		remaining = append(remaining, w)
	}
	a.skipRulesOfDevices(distrusted)
	a.skipRecordsOfDevices(distrusted)
	return remaining
}

// reason explains why the entry w is not applied as it is written.
func (m entryMatch) reason(w cluster.DesiredDevice, trusted bool) string {
	switch {
	case m.superseded:
		return fmt.Sprintf("is ignored, because its key was replaced or revoked, and now belongs to %s; "+
			"delete it from the file", m.taker.Name)
	case m.device == nil:
		return fmt.Sprintf("has a key that was replaced or revoked, and has come back as %s, so the entry can only "+
			"restrict that device; delete it from the file, or confirm the device: `gatemesh device rename %[1]s %s`",
			m.taker.Name, w.Name)
	}
	reason := fmt.Sprintf("keeps its keys, because the file has a replaced or revoked key; "+
		"if the device %s is meant, write key = %q into the file", m.device.Name, model.KeyString(m.device.Key))
	if w.PresharedKey != nil {
		reason += ", and update or delete preshared-key"
	}
	if !trusted {
		reason += "; until then the entry can only restrict the device"
	}
	return reason
}

// skipRulesOfDevices drops the rules that name one of the devices. Refusing such a rule would fail the whole apply.
func (a *configRequest) skipRulesOfDevices(names []string) {
	if a.Config.Rules == nil || names == nil {
		return
	}
	grants := func(r api.ConfigRule) bool {
		return r.Expect == "" && (namesDevice(r.From, names) || namesDevice(r.To, names))
	}
	for _, r := range a.dropRules(grants) {
		a.unresolved = append(a.unresolved, unresolved(ruleObject(r), staleReason))
	}
}

const staleReason = "is left out, because its device's entry is stale"

// namesDevice reports whether a selector finds a device by one of the names.
func namesDevice(selector string, names []string) bool {
	end, _ := model.ParseSelector(selector) // the plan reports invalid text
	return end.Kind == model.SelectDevice && end.Device == "" && slices.Contains(names, end.Name)
}

// grantNothing takes from w whatever could give d more access.
func (a *configRequest) grantNothing(w *cluster.DesiredDevice, d *model.Device) {
	w.Name = d.Name
	w.Addresses = d.Addresses
	w.Exact = d.Exact
	w.KeepState = w.KeepState || w.Enabled
	w.Networks = slices.DeleteFunc(w.Networks, func(n model.BranchNetwork) bool { return !slices.Contains(d.Networks, n) })
	has := d.AllTexts()
	for _, name := range []string{model.DetailOwner, model.DetailStandbyFor, model.DetailProbe} {
		w.Details[name] = has[name]
	}
	if d.IsStandby() {
		w.Networks = nil
	}
	// The earlier expiry stays. Normalized times sort as text.
	wanted, present := w.Details[model.DetailExpires], has[model.DetailExpires]
	if wanted == "" || (present != "" && present < wanted) {
		w.Details[model.DetailExpires] = present
	}
	// The entry adds no tag, and removes no tag that is a protection.
	if text, listed := w.Details[model.DetailTags]; listed {
		tags := slices.DeleteFunc(d.Tags.List(), func(tag string) bool {
			return !model.Tags(text).Has(tag) && !a.protections.needTags([]string{tag})
		})
		w.Details[model.DetailTags] = strings.Join(tags, ",")
	}
}
