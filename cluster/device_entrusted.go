package cluster

import (
	"bytes"

	"gatemesh/cluster/model"
)

// fieldEntrusted holds Device.Entrusted. An operator's choice writes "yes". An administrator or the owner who replaces
// the key writes the new key, and the mark is lifted only while the device has that key. So no merge of concurrent
// writes can pair an operator's key with a lifted mark.
const fieldEntrusted = "entrusted"

func isEntrusted(e *entity) bool {
	mark := e.Value(fieldEntrusted)
	return len(mark) > 0 && !bytes.Equal(mark, e.Value(fieldKey))
}

// markEntrusted sets Device.Entrusted if an operator's transaction has chosen the key or the owner of a device. A device
// without an owner is marked too, because an administrator may give it one later.
func (t *tx) markEntrusted(r ref, a Author) error {
	was, is := t.Before(r), t.Stored(r)
	choseKey := !was.Alive() || wrote(was, is, fieldKey)
	choseOwner := wrote(was, is, model.DetailOwner) && len(is.Value(model.DetailOwner)) > 0
	if !choseKey && !choseOwner {
		return nil
	}
	if !a.HasGroups && len(is.Value(fieldEntrusted)) == 0 { // Device.SetByOperator guards the first rule for a group
		return nil
	}
	return t.Put(r, fieldEntrusted, []byte("yes"))
}

// liftEntrusted records that a device has a new key, which no operator knows. If the author is an operator,
// markEntrusted follows.
func (t *tx) liftEntrusted(r ref, key model.Key) error {
	if len(t.Stored(r).Value(fieldEntrusted)) == 0 {
		return nil
	}
	return t.Put(r, fieldEntrusted, key[:])
}
