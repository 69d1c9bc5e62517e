package cluster

// A removed device can come back as a new device: a machine enrols again, or a configuration file adds the key again. So the removal
// of a restricted device leaves a block in the deleted entity. The block is an element of a lasting set, so it is never purged, and the
// next device with that identity or key is disabled from its start. A restore lifts the block, because it brings back the restrictions
// themselves. Otherwise only an administrator can: the new device does not show what the removed device was allowed to reach.

const (
	fieldBlocked = "blocked" // a set whose only element is blockMark
	blockMark    = "yes"
)

func isBlocked(e *entity) bool { return e.Has(fieldBlocked, blockMark) }

// asEnrolled returns a device with an identity as its machine would get it by enrolling again. The result differs from d only in what
// can limit a device's access.
func (d Device) asEnrolled() Device {
	d.Tags, d.Owner, d.OwnerID, d.RuleID = d.Enrolment.Tags, "", "", ""
	d.DownloadLimit, d.UploadLimit = 0, 0
	return d
}

// ChangedSinceEnrolment reports whether a device with an identity has other tags than its enrol key gave it, an owner, a speed limit or
// rules of its own. Its machine would be rid of these by enrolling again.
func (d Device) ChangedSinceEnrolment() bool {
	fresh := d.asEnrolled()
	return d.Enrolment.Identity != "" && (fresh.Details != d.Details || fresh.RuleID != d.RuleID)
}

// blocks reports whether the author's removal of a device leaves a block.
func (a Author) blocks(r ref, was *entity) bool {
	switch d := claimedDevice(r, was); {
	case d.Disabled:
		return true
	case d.Enrolment.Identity == "" && !d.Enrolment.Ephemeral: // it does not come back by itself
		return false
	case was.Has(fieldOff, offOwner) || !d.Expires.IsZero():
		return true
	default:
		return a.MayWrite != nil && d.ChangedSinceEnrolment() && a.MayWrite(d, d.asEnrolled()) != nil
	}
}

// blockRemoved writes the blocks for the devices that a transaction has removed, whichever operation has removed them.
func (t *tx) blockRemoved(a Author) error {
	for _, r := range t.Changed() {
		was := t.Before(r)
		if !isDevice(r) || !was.Alive() || t.Stored(r).Alive() || !a.blocks(r, was) {
			continue
		}
		if err := t.Add(r, fieldBlocked, blockMark); err != nil {
			return err
		}
		if source, _ := identityOf(was); source == "" {
			if err := t.setBlockOfKey(keyOf(was), blockMark); err != nil {
				return err
			}
		}
	}
	return nil
}

// setBlockOfKey sets the elements of fieldBlocked for the device that a key would become. That is another entity than the key's last
// device if the key was not that device's first key. The entity of an existing device is left alone.
func (t *tx) setBlockOfKey(key Key, elements ...string) error {
	r := DeviceID(key).ref()
	e, err := t.Entity(r)
	if err != nil || e.Alive() || key == (Key{}) {
		return err
	}
	return t.PutElements(r, fieldBlocked, elements...)
}

// inheritBlock blocks a new device if an earlier device with the wanted ID has left a block, or was disabled concurrently with its removal.
// The transaction must have read both entities.
func (t *tx) inheritBlock(wanted, got DeviceID) error {
	earlier := t.Stored(wanted.ref())
	if wanted != got && !earlier.Alive() && isBlocked(earlier) {
		if err := t.PutElements(wanted.ref(), fieldBlocked); err != nil {
			return err
		}
	} else if !t.Stored(got.ref()).Has(fieldOff, offDisabled) {
		return nil
	}
	return t.PutElements(got.ref(), fieldBlocked, blockMark)
}
