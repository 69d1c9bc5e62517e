package admin

import (
	"encoding/json"
	"maps"
	"net/netip"
	"reflect"
	"regexp"
	"slices"
	"strings"

	"github.com/danielgtaylor/huma/v2"

	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
)

const schemaPrefix = "#/components/schemas/"

// describe returns the OpenAPI 3.1 document of the operations. The schemas are generated from the operations' Go types.
// Each operation has the extension x-roles, which lists the roles that may call it. The role "anybody" means that no
// login is needed.
func describe(version string) ([]byte, error) {
	schemas := huma.NewMapRegistry(schemaPrefix, huma.DefaultSchemaNamer)
	// a plain string, because the address may be IPv4 or IPv6
	schemas.RegisterTypeAlias(reflect.TypeFor[netip.Addr](), reflect.TypeFor[string]())
	doc := &huma.OpenAPI{
		OpenAPI: "3.1.0",
		Info:    &huma.Info{Title: "gatemesh", Version: version},
		Servers: []*huma.Server{{URL: "/api"}},
		Components: &huma.Components{Schemas: schemas, SecuritySchemes: map[string]*huma.SecurityScheme{
			"token": {Type: "http", Scheme: "bearer", Description: "made by `gatemesh api-token create`"},
			"login": {Type: "apiKey", In: "cookie", Name: rpc.LoginCookie},
		}},
	}
	for _, op := range api.All {
		if op.Audience.Has(api.RoleAdmin) { // other operations are available only on the control socket
			doc.AddOperation(describeOperation(op, schemas))
		}
	}
	advice := schemas.Schema(api.AdviceField.Type, true, "")
	for name, s := range schemas.Map() {
		if api.IsAdvised(schemas.TypeFromRef(schemaPrefix + name)) {
			s.Properties["advice"] = advice
		}
		allowZeroValues(s)
	}
	return json.Marshal(doc)
}

var notInID = regexp.MustCompile(`[^a-z0-9]+`)

func describeOperation(op *api.Operation, schemas huma.Registry) *huma.Operation {
	id := strings.Trim(notInID.ReplaceAllString(strings.ToLower(op.Method)+strings.TrimPrefix(op.Path, "/v1"), "-"),
		"-")
	roles := slices.DeleteFunc(slices.Clone(api.Roles), func(r string) bool { return !op.Audience.Has(r) })
	out := &huma.Operation{
		OperationID: id, Method: op.Method, Path: op.Path, Summary: op.Summary,
		Tags:       []string{strings.Split(op.Path, "/")[2]},
		Parameters: parameters(op, schemas),
		Security:   []map[string][]string{{"token": {}}, {"login": {}}},
		Responses: map[string]*huma.Response{"default": {Description: "refused: RFC 9457", Content: map[string]*huma.MediaType{
			"application/problem+json": {Schema: schemas.Schema(reflect.TypeFor[api.ErrorResponse](), true, "")},
		}}},
	}
	if op.Audience == api.Anybody {
		roles, out.Security = append(roles, "anybody"), []map[string][]string{{}}
	}
	out.Extensions = map[string]any{"x-roles": roles}
	if op.In != nil {
		out.RequestBody = &huma.RequestBody{Required: true, Content: content(op.In, schemas)}
	}
	if op.Out == nil {
		out.Responses["303"] = &huma.Response{Description: "redirect to the next page"}
		return out
	}
	done := &huma.Response{Description: "done", Content: content(op.Out, schemas)}
	item := done.Content["application/json"]
	if op.Stream {
		done.Description = "a stream of items: as server-sent events, or one per line"
		done.Content = map[string]*huma.MediaType{"text/event-stream": item, "application/x-ndjson": item}
	}
	if op.Paged {
		done.Headers = map[string]*huma.Param{
			rpc.TotalHeader: {
				Description: "total number of matching items on all pages",
				Schema:      &huma.Schema{Type: huma.TypeInteger},
			},
		}
	}
	out.Responses["200"] = done
	return out
}

// paramDescriptions describes the query parameters that many operations share.
var paramDescriptions = map[string]string{
	"q":      "search words; an item must contain all of them",
	"sort":   `name of a field, with "-" before it for descending order`,
	"offset": "items to skip",
	"limit":  "maximum number of items to return; default: all",
	"expect": "JSON object with the values that the caller last read for the fields to be changed; if a current value differs, the answer is 409 with both values",
}

func parameters(op *api.Operation, schemas huma.Registry) (all []*huma.Param) {
	text := &huma.Schema{Type: huma.TypeString}
	if op.HasRef {
		all = append(all, &huma.Param{Name: "ref", In: "path", Required: true, Description: "name or ID", Schema: text})
	}
	if op.Idempotent {
		all = append(all, &huma.Param{
			Name: rpc.IdempotencyHeader, In: "header", Schema: text,
			Description: "up to 64 bytes; a retry at the same gateway within a day gets the first response and changes nothing",
		})
	}
	for _, f := range op.Query {
		name := f.Tag.Get("query")
		all = append(all, &huma.Param{
			Name: name, In: "query", Description: paramDescriptions[name], Schema: schemas.Schema(f.Type, true, ""),
		})
	}
	return all
}

func content(t reflect.Type, schemas huma.Registry) map[string]*huma.MediaType {
	switch {
	case t == reflect.TypeFor[[]byte]():
		return map[string]*huma.MediaType{"application/octet-stream": {}}
	case t == reflect.TypeFor[api.None]():
		return map[string]*huma.MediaType{"application/json": {Schema: &huma.Schema{Type: huma.TypeObject}}}
	}
	return map[string]*huma.MediaType{"application/json": {Schema: schemas.Schema(t, true, "")}}
}

// allowZeroValues makes an object's schema match encoding/json: any field may be missing, and a map or a reference to
// another object may be null. It also allows the fields that later versions may add.
func allowZeroValues(s *huma.Schema) {
	s.Required, s.AdditionalProperties = nil, nil
	for _, name := range slices.Collect(maps.Keys(s.Properties)) {
		if p := s.Properties[name]; p.Ref != "" || p.Type == huma.TypeObject {
			s.Properties[name] = &huma.Schema{AnyOf: []*huma.Schema{p, {Type: "null"}}}
		}
	}
}
