package cluster

import (
	"cmp"
	"strconv"
	"strings"

	"gatemesh/cluster/crdt"
)

// ObjectChange is what the audit log records of one entity, for a whole change.
type ObjectChange struct {
	Kind   string
	ID     string // as in Ref
	Name   string // before the change; the ID if the entity has no name
	Object string // its noun and its name, such as "device laptop"
	Change string // ChangeAdded, ChangeRemoved or ChangeEdited
	// Fields has the names and the values of a configuration file. A secret has neither Before nor After. The fields of
	// a removed object are left out, and so is the time of creation.
	Fields []FieldChange
}

// EachChange calls fn for each entity that the change gives a record in the audit log, at the level "all", in no order.
func (o *Outcome) EachChange(fn func(ObjectChange)) error {
	for r, e := range o.draft.others {
		if c, ok := objectChange(r, e.before, e.after); ok {
			fn(c)
		}
	}
	for _, d := range o.draft.devices {
		was, err := crdt.DecodeEntity(d.before)
		if err != nil {
			return err
		}
		is, err := crdt.DecodeEntity(o.draft.writes[string(crdt.EntityKey(d.ref))])
		if err != nil {
			return err
		}
		if c, ok := objectChange(d.ref, was, is); ok {
			fn(c)
		}
	}
	return nil
}

func objectChange(r ref, was, is *entity) (c ObjectChange, audited bool) {
	rec := auditRecordOf(r, was, is)
	c = ObjectChange{Kind: r.Kind(), ID: publicRef(r).ID, Name: cmp.Or(titleOf(r, was), titleOf(r, is)), Object: rec.Object, Change: ChangeEdited}
	if c.Name == "" {
		c.Name = c.ID
	} else {
		c.Object = nounOf(r) + " " + c.Name
	}
	switch rec.Action {
	case "":
		return c, false
	case "remove", "revoke":
		c.Change = ChangeRemoved
		return c, true
	case "add":
		c.Change = ChangeAdded
	}
	for _, f := range rec.Changes {
		isNewName := f.Field == fieldName && c.Change == ChangeAdded
		isOnlyKey := f.Field == fieldFile && f.Before == f.After // the file has no endpoint
		if f.Field == fieldCreated || isNewName || isOnlyKey {
			continue
		}
		f = asInFile(r, was, is, f)
		isCombined := len(c.Fields) > 0 && c.Fields[len(c.Fields)-1] == f
		if !isCombined {
			c.Fields = append(c.Fields, f)
		}
	}
	return c, len(c.Fields) > 0 || len(rec.Changes) == 0 || c.Change == ChangeAdded
}

// asInFile returns a change of the audit log as a configuration file spells it. The file has one field for all addresses
// of a device, and one for all groups of a user.
func asInFile(r ref, was, is *entity, c FieldChange) FieldChange {
	flag := func(name string, before, after bool) FieldChange {
		return FieldChange{name, strconv.FormatBool(before), strconv.FormatBool(after)}
	}
	switch {
	case isAddressField(c.Field):
		return FieldChange{"addresses", joinAddrs(addressesOf(was)), joinAddrs(addressesOf(is))}
	case strings.HasPrefix(c.Field, fieldGroup):
		return FieldChange{"groups", strings.Join(groupsOf(was), ","), strings.Join(groupsOf(is), ",")}
	case c.Field == fieldProbe && r.Kind() == KindNetwork:
		before, after := decodeNetwork("", was.Value), decodeNetwork("", is.Value)
		return FieldChange{c.Field, ProbeText(before.Probe), ProbeText(after.Probe)}
	case c.Field == fieldPSK:
		return FieldChange{Field: "preshared-key"}
	case c.Field == fieldPassword:
		return FieldChange{Field: c.Field}
	case c.Field == "enabled":
		return flag(c.Field, c.Before != yesNo(false), c.After != yesNo(false))
	case c.Field == fieldDisabled && r.Kind() == KindUser:
		return flag("enabled", c.Before == "", c.After == "")
	case c.Field == fieldRuleDisabled, c.Field == fieldRouted:
		return flag(c.Field, c.Before != "", c.After != "")
	}
	return c
}
