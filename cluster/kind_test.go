package cluster

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
)

// shownOf returns all that the audit log and conflicts show of a value in a field.
func shownOf(r ref, field, value string) string {
	c := cell{Field: field, Generation: 1, Value: []byte(value)}
	none, e := &entity{}, &entity{}
	e.Merge(cell{Generation: 1})
	bare := e.Clone()
	e.Merge(c)
	lost := crdt.LostWrite{PlacedCell: crdt.PlacedCell{Ref: r, Cell: c}}
	overwritten, _ := conflictOf(&lost, "", bare)
	deleted, _ := conflictOf(&lost, "", &entity{Cells: []cell{{Generation: 2}}})
	return fmt.Sprint(auditRecordOf(r, none, e), auditRecordOf(r, bare, e), auditRecordOf(r, e, none),
		overwritten, deleted, titleOf(r, e))
}

// Only a field that is declared public shows its value, whatever the kind, and whatever the field means in another kind.
func TestFieldsAreSecretUnlessPublic(t *testing.T) {
	const value = "hunter2"
	names := []string{"from-a-newer-version"}
	for _, k := range kinds {
		for _, f := range k.fields {
			if f.name == "*" && f.flags&public != 0 {
				t.Errorf("%s: undeclared fields are public", k.name)
			}
			if f.name != existence {
				names = append(names, strings.Replace(f.name, "*", "x", 1))
			}
		}
	}
	for _, name := range append(sortedKeys(kinds), "from-a-newer-version") {
		for _, size := range []int{len(gateway.ID{}), len(model.Key{})} {
			r := crdt.RefOf(name, slices.Repeat([]byte{'a'}, size))
			for _, field := range names {
				if text := shownOf(r, field, value); kindOf(r).field(field).flags&public == 0 && strings.Contains(text, value) {
					t.Errorf("%s shows %s: %s", name, field, text)
				}
			}
		}
	}
	for _, c := range []struct {
		r     ref
		field string
		shown bool
	}{
		{userRef("anna"), fieldRole, true},
		{userRef("anna"), fieldPassword, false},
		{userRef("anna"), fieldTOTP, false},
		{userRef("anna"), recoveryField(0), false},
		{deviceRef(testKey(0)), model.DetailNote, true},
		{deviceRef(testKey(0)), fieldPSK, false},
		{settingRef(model.SettingJoins), fieldValue, true},
		{settingRef(model.SettingJoins), "from-a-newer-version", false},
		{settingRef(model.SettingLDAP), fieldValue, false},
		{settingRef(firstKeys[JoinKey]), fieldValue, false},
		{keyRef(KeyID{}), fieldSecret, false},
		{grantRef(GrantLogin, model.GrantID{}), fieldSecret, false},
		{gatewayRef(testNode(0)), "told", false},
	} {
		if text := shownOf(c.r, c.field, value); strings.Contains(text, value) != c.shown {
			t.Errorf("%v, %s: want shown %v, got %s", publicRef(c.r), c.field, c.shown, text)
		}
	}
}
