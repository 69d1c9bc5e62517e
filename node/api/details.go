package api

import (
	"fmt"
	"reflect"
	"strconv"
	"strings"
)

// Details are the optional fields of a device. In a request, a nil field stays as it is and an empty one is removed.
//
// A field that is added here and to the table in cluster/device_details.go, under its TOML name, appears in the API, in the
// configuration file and, with the tag "command", on the command line: "set" is `device set`, "add" is `device add` as well.
// The tag "value" names the flag's argument. The field's type is a pointer to a string or an int, or a list of strings.
type Details struct {
	Note      *string  `json:"note,omitzero" toml:"note,omitzero" command:"add" value:"TEXT" help:"one-line note for administrators, such as the owner"`
	Expires   *string  `json:"expires,omitzero" toml:"expires,omitzero" help:"when access ends, in RFC 3339; '': never"`
	CallAt    *string  `json:"call_at,omitzero" toml:"call-at,omitzero" command:"set" value:"HOST:PORT" help:"address at which gateways initiate a handshake while the device is not connected; '': none"`
	Keepalive *int     `json:"keepalive,omitzero" toml:"keepalive,omitzero" command:"set" value:"SECONDS" help:"idle time after which the gateway sends the device a keepalive; 0: never"`
	Owner     *string  `json:"owner,omitzero" toml:"owner,omitzero" help:"the ID of the person who owns the device, a space, and their name; '': nobody"`
	Tags      []string `json:"tags,omitzero" toml:"tags,omitzero" help:"tags by which rules and policies select the device"`
}

// DetailFields maps the name of each detail, which is its key in a configuration file, to its field of [Details]. Callers
// must not change it.
var DetailFields = func() map[string]reflect.StructField {
	fields := map[string]reflect.StructField{}
	for _, f := range reflect.VisibleFields(reflect.TypeFor[Details]()) {
		name, _, _ := strings.Cut(f.Tag.Get("toml"), ",")
		fields[name] = f
	}
	return fields
}()

// Texts returns the non-nil fields by name, in the store's text form. Lists are comma-separated.
func (d Details) Texts() map[string]string {
	texts, v := map[string]string{}, reflect.ValueOf(d)
	for name, f := range DetailFields {
		switch field := v.FieldByIndex(f.Index); {
		case field.IsNil():
		case field.Kind() == reflect.Slice:
			texts[name] = strings.Join(field.Interface().([]string), ",")
		default:
			texts[name] = fmt.Sprint(field.Elem())
		}
	}
	return texts
}

// DetailsOf is the inverse of [Details.Texts]. It skips unknown names. It fails only for a number that is malformed, and
// returns the other details even then.
func DetailsOf(texts map[string]string) (d Details, err error) {
	v := reflect.ValueOf(&d).Elem()
	for name, text := range texts {
		f, known := DetailFields[name]
		if !known {
			continue
		}
		switch field := v.FieldByIndex(f.Index).Addr().Interface().(type) {
		case **string:
			*field = &text
		case *[]string:
			*field = strings.FieldsFunc(text, func(r rune) bool { return r == ',' })
		case **int:
			n, malformed := strconv.Atoi(text)
			if *field = &n; malformed != nil && text != "" {
				err = Errorf(Invalid, "", "invalid %q: want a number", name)
			}
		}
	}
	return d, err
}
