//go:build lint

package main

import (
	"cmp"
	"encoding"
	"encoding/json"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"

	"gatemesh/node/api"
)

// routeTable returns a JavaScript object with the method and path of each operation, by name.
func routeTable(names map[string]string) string {
	routes := map[string]string{}
	for pattern, name := range names {
		routes[name] = strings.Replace(pattern, " /v1", " ", 1)
	}
	text, _ := json.Marshal(routes) // cannot fail for strings
	return string(text)
}

// typeScript declares the arguments and the output of each operation, and their types as encoding/json writes them.
func typeScript(names map[string]string) string {
	all := declarations{}
	all.name(reflect.TypeFor[api.ErrorResponse]())
	var lines []string
	for _, op := range api.All {
		out := "unknown"
		if op.Out != nil && op.Out != reflect.TypeFor[api.None]() {
			out = strings.TrimSuffix(all.name(op.Out), " | null")
		}
		lines = append(lines,
			fmt.Sprintf("  %s: { args: [%s]; out: %s }\n", names[op.String()], all.arguments(op), out))
	}
	slices.Sort(lines)
	all["Operations"] = strings.Join(lines, "")
	text := "// Code generated from node/api by `go generate ./node/internal/admin`. DO NOT EDIT.\n\n" +
		"/** A request may leave out any field. */\nexport type Input<T> = { [K in keyof T]?: Input<T[K]> }\n"
	for _, name := range slices.Sorted(maps.Keys(all)) {
		text += fmt.Sprintf("\nexport interface %s {\n%s}\n", name, all[name])
	}
	return text
}

// declarations holds the fields of structs by their name.
type declarations map[string]string

// arguments returns the TypeScript parameters that follow an operation's name in a call: ref, body and query.
// Parameters that the operation does not have are omitted.
func (d declarations) arguments(op *api.Operation) string {
	var args, query []string
	if op.HasRef {
		args = append(args, "ref: string")
	}
	if op.In != nil {
		args = append(args, "body: Input<"+d.name(op.In)+">")
	}
	for _, f := range op.Query {
		query = append(query, f.Tag.Get("query")+"?: "+d.name(f.Type))
	}
	if query != nil {
		args = append(args, "query?: { "+strings.Join(query, "; ")+" }")
	}
	return strings.Join(args, ", ")
}

// name returns the TypeScript name of the type t. It adds the struct types that t contains to d.
func (d declarations) name(t reflect.Type) string {
	switch k := t.Kind(); {
	case k == reflect.Pointer:
		return d.name(t.Elem()) + " | null"
	case k == reflect.String || t == reflect.TypeFor[[]byte]() ||
		t.Implements(reflect.TypeFor[encoding.TextMarshaler]()):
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
	fields := reflect.VisibleFields(t)
	if api.IsAdvised(t) {
		fields = append(fields, api.AdviceField)
	}
	for _, f := range fields {
		name, options, _ := strings.Cut(f.Tag.Get("json"), ",")
		if f.Anonymous || !f.IsExported() || name == "-" {
			continue
		}
		name = cmp.Or(name, f.Name)
		if strings.Contains(options, "omit") {
			name += "?"
		}
		text += fmt.Sprintf("  %s: %s\n", name, d.name(f.Type))
	}
	return text
}
