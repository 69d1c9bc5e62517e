package main

import (
	"cmp"
	"encoding"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"

	"gatemesh/node/api"
)

// contract is what the page sends and gets. The types that these contain follow by themselves.
var contract = []any{
	api.AddedGateway{},
	api.AdoptionCode{},
	api.AlertRule{},
	api.Archive{},
	api.AuditRecord{},
	api.AuditReport{},
	api.Authority{},
	api.Caller{},
	api.Candidate{},
	api.Change{},
	api.ClusterAlert{},
	api.ClusterKey{},
	api.Conflict{},
	api.DevicePlan{},
	api.Directory{},
	api.Drained{},
	api.EnrolKey{},
	api.Eviction{},
	api.History{},
	api.Invitation{},
	api.Joining{},
	api.KeyRing{},
	api.Link{},
	api.Login{},
	api.LoginMethods{},
	api.MintedAPIToken{},
	api.MintedEnrolKey{},
	api.MintedToken{},
	api.APIToken{},
	api.Token{},
	api.Network{},
	api.Overview{},
	api.OwnDeviceList{},
	api.Problem{},
	api.Receiver{},
	api.RecoveryCodes{},
	api.Restored{},
	api.Resynced{},
	api.RoleChanged{},
	api.Rulebook{},
	api.RuleVerdict{},
	api.Setting{},
	api.Silence{},
	api.Sync{},
	api.TOTPSecret{},
	api.User{},
}

// typeScript declares the types of values as encoding/json writes them.
func typeScript(values ...any) string {
	all := declarations{}
	for _, v := range values {
		all.name(reflect.TypeOf(v))
	}
	text := "// Code generated from node/api by `go generate ./node/admin`. DO NOT EDIT.\n"
	for _, name := range slices.Sorted(maps.Keys(all)) {
		text += fmt.Sprintf("\nexport interface %s {\n%s}\n", name, all[name])
	}
	return text
}

// declarations holds the fields of structs by their name.
type declarations map[string]string

// name returns what TypeScript calls t, and declares the structs in it.
func (d declarations) name(t reflect.Type) string {
	switch k := t.Kind(); {
	case k == reflect.Pointer:
		return d.name(t.Elem()) + " | null"
	case k == reflect.String || t == reflect.TypeFor[[]byte]() || t.Implements(reflect.TypeFor[encoding.TextMarshaler]()):
		return "string"
	case k == reflect.Bool:
		return "boolean"
	case k == reflect.Interface:
		return "unknown"
	case k == reflect.Slice:
		return "Array<" + d.name(t.Elem()) + "> | null"
	case k == reflect.Map:
		return "Record<string, " + d.name(t.Elem()) + "> | null"
	case k != reflect.Struct:
		return "number"
	}
	if _, known := d[t.Name()]; !known {
		d[t.Name()] = "" // a struct may contain itself
		d[t.Name()] = d.fields(t)
	}
	return t.Name()
}

func (d declarations) fields(t reflect.Type) (text string) {
	for _, f := range reflect.VisibleFields(t) {
		name, options, _ := strings.Cut(f.Tag.Get("json"), ",")
		if f.Anonymous || !f.IsExported() || name == "-" {
			continue
		}
		if name = cmp.Or(name, f.Name); strings.Contains(options, "omit") {
			name += "?"
		}
		text += fmt.Sprintf("  %s: %s\n", name, d.name(f.Type))
	}
	return text
}
