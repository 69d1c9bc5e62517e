package cluster

import (
	"bytes"
	"cmp"
	"slices"
	"strconv"
	"strings"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/internal/gateway"
)

// A data format is a set of features: kinds, fields, settings and roles. An older gateway stores and forwards the cells
// of a feature that it does not know, but acts as if they did not exist. So each gateway publishes the newest format
// that it understands, and a feature is not written until all members understand it. Until then, an update can be taken
// back.
//
// An older gateway may still join or return later. That is harmless unless it would grant access which a feature takes
// away. The first write of such a feature therefore raises the required format, and the members refuse gateways below it.

// A feature describes the cells that gateways before its format would misread.
type feature struct {
	name      string // in messages, such as "the role auditor"
	format    int    // the format that has introduced it
	restricts bool   // a gateway that ignores it would grant access that it should not

	// A cell belongs to the feature if it matches all of these that are not empty.
	kind   string
	id     string
	field  string // the name of a field or a set
	word   string // one of the words of the value, such as a role
	prefix string // the start of one of these words
	suffix string // the end of one of these words
	text   string // any part of the value
}

// features lists the features of all formats after the first.
var features = []feature{
	{name: "a receiver of the audit log", format: 2, kind: kindSetting, id: model.SettingAuditReceiver},
	{name: "a network's domain below .local", format: 2, kind: KindNetwork, field: fieldDomains, suffix: ".local"},
	{name: "a DNS record below .local", format: 2, kind: kindSetting, id: settingDNSRecords, suffix: ".local"},
	{name: "a standby router", format: noCopyFormat, restricts: true, kind: kindDevice, field: fieldStandbyNetworks, word: noCopy},
	{name: "an expectation for a domain", format: 2, kind: model.KindExpectation, field: fieldEnds, prefix: "domain:"},
	{name: "a set of addresses", format: 2, restricts: true, kind: model.KindSet},
	{name: "a rule for a set", format: 2, kind: model.KindRule, field: fieldEnds, prefix: "set:"},
	{name: "an expectation for a set", format: 2, kind: model.KindExpectation, field: fieldEnds, prefix: "set:"},
	{name: "the setting " + model.SettingOperatorGroups, format: 2, restricts: true, kind: kindSetting, id: model.SettingOperatorGroups},
	// An older gateway lets operators change an auditor's devices. It gives an auditor in a directory the role of another
	// group, or takes them for somebody who has left.
	{name: "the role auditor", format: 2, restricts: true, field: fieldRole, word: model.RoleAuditor},
	{name: "the role auditor", format: 2, restricts: true, kind: kindSetting, id: model.SettingLDAP, text: auditorsGroup},
	{name: "the role auditor", format: 2, restricts: true, kind: kindSetting, id: model.SettingOIDC, text: auditorsGroup},
	{name: "the role auditor", format: 2, kind: kindSetting, id: model.SettingTOTPRoles, word: model.RoleAuditor},
	{name: "the role auditor", format: 2, kind: kindSetting, id: model.SettingFlowLogRoles, word: model.RoleAuditor},
}

// auditorsGroup is in the JSON of a directory's settings if they give the role auditor to a group.
const auditorsGroup = `":"` + model.RoleAuditor + `"`

// has reports whether a cell uses the feature. A cell that deletes or clears something uses none.
func (f *feature) has(r ref, c *cell) bool {
	if f.kind != "" && f.kind != r.Kind() {
		return false
	}
	if f.id != "" && f.id != string(r.ID()) {
		return false
	}
	if f.field != "" && f.field != crdt.BaseField(c.Field) {
		return false
	}
	if c.Field == existence {
		return f.word == "" && f.prefix == "" && f.suffix == "" && f.text == "" && c.Generation%2 == 1
	}
	if len(c.Value) == 0 || c.IsRemoval() || !bytes.Contains(c.Value, []byte(f.text)) {
		return false
	}
	isSeparator := func(r rune) bool { return strings.ContainsRune(" ,=+", r) }
	words := strings.FieldsFunc(string(c.Value), isSeparator)
	if f.prefix != "" && !slices.ContainsFunc(words, func(w string) bool { return strings.HasPrefix(w, f.prefix) }) {
		return false
	}
	if f.suffix != "" && !slices.ContainsFunc(words, func(w string) bool { return strings.HasSuffix(w, f.suffix) }) {
		return false
	}
	return f.word == "" || slices.Contains(words, f.word)
}

// WithoutFormat returns the admitted gateways that do not understand a format yet. A gateway that is presumed dead does
// not count: if it returns, it is like an older gateway that joins.
func (s *Store) WithoutFormat(format int) []Admission {
	if format <= 1 {
		return nil
	}
	c := s.config.Load()
	entries := map[gateway.ID]model.Gateway{}
	for _, g := range c.gateways() {
		entries[g.Node] = g
	}
	var older []Admission
	for _, a := range c.admitted() {
		id := gateway.IDOf(a.Key)
		understood := entries[id].Format
		if id == s.node {
			understood = Format
		}
		if understood < format && a.PresumedDead.IsZero() {
			a.Name = cmp.Or(entries[id].Name, a.Name) // the gateway may have been renamed
			older = append(older, a)
		}
	}
	return older
}

// mayWrite implements [crdt.Schema.MayWrite]. It returns a *fault.Error for a cell that a member would misread.
func (s *Store) mayWrite(t *crdt.Tx, r ref, c *cell) error {
	for i := range features {
		f := &features[i]
		if !f.has(r, c) {
			continue
		}
		required, err := readRequiredFormat(t)
		if err != nil {
			return err
		}
		if required >= f.format {
			continue // older gateways are refused, so they must not hold anything up
		}
		if older := s.WithoutFormat(f.format); len(older) > 0 {
			return tooNewFor(f, older)
		}
		if !f.restricts {
			continue
		}
		// By its rank, the greatest format wins over concurrent writes.
		raised := cell{Field: fieldValue, Rank: uint64(f.format), Value: []byte(strconv.Itoa(f.format))}
		if err := t.Write(settingRef(SettingRequiredFormat), raised); err != nil {
			return err
		}
	}
	return nil
}

func tooNewFor(f *feature, older []Admission) error {
	var names []string
	for _, a := range older {
		names = append(names, a.Name)
	}
	return fault.Errorf(fault.Unavailable, "update these gateways first, or remove those that are gone for good",
		"%s needs data format %d, which is not understood by %s", f.name, f.format, strings.Join(names, ", "))
}

// SettingRequiredFormat is the setting behind [Store.RequiredFormat]. Only the store writes it.
const SettingRequiredFormat = "required-format"

// RequiredFormat returns the oldest data format with which a gateway may serve this cluster.
func (s *Store) RequiredFormat() int {
	format, _ := readRequiredFormat(s.config.Load()) // reading a snapshot cannot fail
	return format
}

func readRequiredFormat(from source) (int, error) {
	e, err := from.Entity(settingRef(SettingRequiredFormat))
	if err != nil {
		return 0, err
	}
	format, _ := strconv.Atoi(string(e.Value(fieldValue))) // missing until a feature restricts access
	return max(format, 1), nil
}
