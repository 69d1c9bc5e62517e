package cli

import (
	"encoding"
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"strings"

	"github.com/danielgtaylor/huma/v2"
	"github.com/urfave/cli/v2"

	"gatemesh/node"
	"gatemesh/node/api"
)

// schemaFile is the name under which an export refers to the JSON Schema, and under which docs/reference has it.
const schemaFile = "gatemesh.schema.json"

func schemaCommand() *cli.Command {
	return &cli.Command{
		Name: "schema", Usage: "print the JSON Schema of the file, for editors",
		Description: "Save it as " + schemaFile + " beside the file, whose first line names it. No gateway is needed.",
		Action: func(c *cli.Context) error {
			if _, err := arguments(c); err != nil {
				return err
			}
			b, err := json.MarshalIndent(configSchema(), "", "  ")
			if err == nil {
				_, err = fmt.Fprintf(c.App.Writer, "%s\n", b)
			}
			return err
		},
	}
}

// configSchema returns the JSON Schema of [configFile]. It uses draft 7, which editors for TOML support.
func configSchema() *huma.Schema {
	s := typeSchema(reflect.TypeFor[configFile]())
	s.Title = "gatemesh configuration"
	s.Extensions = map[string]any{"$schema": "http://json-schema.org/draft-07/schema#"}
	s.Properties["format"].Enum = []any{float64(configFormat)}
	settings := s.Properties["settings"]
	for _, x := range node.Settings() {
		settings.Properties[x.Name] = &huma.Schema{
			Description: x.Meaning, AnyOf: []*huma.Schema{{Type: huma.TypeString}, {Type: huma.TypeInteger}},
		}
	}
	verdicts := []string{api.Allow, api.Deny}
	for path, values := range map[string][]string{
		"user.role": api.Roles, "rules.devices": verdicts, "rules.networks": verdicts, "rules.expect.verdict": verdicts,
		"receiver.kind": api.ReceiverKinds, "receiver.categories": api.AlertCategories,
		"receiver.severity": api.Severities,
		"receiver.framing":  {api.FramingOctetCounting, api.FramingNewline, ""},
	} {
		at := s
		for key := range strings.SplitSeq(path, ".") {
			if at = at.Properties[key]; at.Items != nil {
				at = at.Items
			}
		}
		for _, v := range values {
			at.Enum = append(at.Enum, v)
		}
	}
	return s
}

// typeSchema returns the schema of a type's TOML form. Package huma cannot derive it, because it reads only the tag
// "json".
func typeSchema(t reflect.Type) *huma.Schema {
	if t.Implements(reflect.TypeFor[encoding.TextMarshaler]()) {
		return &huma.Schema{Type: huma.TypeString}
	}
	switch t.Kind() {
	case reflect.Pointer:
		return typeSchema(t.Elem())
	case reflect.String, reflect.Interface: // an interface holds text or a date, which editors validate as text
		return &huma.Schema{Type: huma.TypeString}
	case reflect.Bool:
		return &huma.Schema{Type: huma.TypeBoolean}
	case reflect.Int:
		return &huma.Schema{Type: huma.TypeInteger}
	case reflect.Slice:
		return &huma.Schema{Type: huma.TypeArray, Items: typeSchema(t.Elem())}
	case reflect.Map: // the caller adds the keys
		return &huma.Schema{Type: huma.TypeObject, Properties: map[string]*huma.Schema{}, AdditionalProperties: false}
	case reflect.Struct:
		return tableSchema(t)
	}
	panic("cli: no schema for " + t.String())
}

func tableSchema(t reflect.Type) *huma.Schema {
	s := &huma.Schema{Type: huma.TypeObject, Properties: map[string]*huma.Schema{}, AdditionalProperties: false}
	for _, f := range reflect.VisibleFields(t) {
		if f.Anonymous {
			continue
		}
		p := typeSchema(f.Type)
		p.Description = f.Tag.Get("help")
		if f.Tag.Get("reference") != "" {
			p.Description += " (the value, file:PATH or env:" + secretEnvPrefix + "NAME)"
		}
		s.Properties[tomlKey(f)] = p
		if f.Tag.Get("required") != "" {
			s.Required = append(s.Required, tomlKey(f))
		}
	}
	return s
}

func tomlKey(f reflect.StructField) string {
	key, _, _ := strings.Cut(f.Tag.Get("toml"), ",")
	return key
}

// keysOf returns the keys of all tables in a schema, sorted.
func keysOf(s *huma.Schema) (keys []string) {
	if s.Items != nil {
		return keysOf(s.Items)
	}
	for key, p := range s.Properties {
		keys = append(append(keys, key), keysOf(p)...)
	}
	slices.Sort(keys)
	return slices.Compact(keys)
}
