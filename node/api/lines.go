package api

import (
	"reflect"
	"strings"
)

// OneLine replaces each line feed by a space.
func OneLine(text string) string { return strings.ReplaceAll(text, "\n", " ") }

// joinLines applies OneLine to all strings in the decoded response that p points to, except in fields tagged `multiline:"true"`.
// Other gateways can write any text, and must not be able to inject lines into a command's output. The output writer cannot
// prevent that, because it cannot tell their line feeds from the command's own.
func joinLines(p any) { joinLinesIn(reflect.ValueOf(p)) }

func joinLinesIn(v reflect.Value) {
	switch v.Kind() {
	case reflect.String:
		v.SetString(OneLine(v.String()))
	case reflect.Pointer:
		joinLinesIn(v.Elem())
	case reflect.Interface:
		if !v.IsNil() {
			v.Set(withJoinedLines(v.Elem()))
		}
	case reflect.Slice, reflect.Array:
		for i := 0; i < v.Len() && v.Type().Elem().Kind() != reflect.Uint8; i++ {
			joinLinesIn(v.Index(i))
		}
	case reflect.Map:
		for _, key := range v.MapKeys() {
			value := withJoinedLines(v.MapIndex(key))
			v.SetMapIndex(key, reflect.Value{})
			v.SetMapIndex(withJoinedLines(key), value)
		}
	case reflect.Struct:
		for i := range v.NumField() {
			if f := v.Type().Field(i); (f.IsExported() || f.Anonymous && f.Type.Kind() == reflect.Struct) && f.Tag.Get("multiline") == "" {
				joinLinesIn(v.Field(i))
			}
		}
	default:
	}
}

// withJoinedLines is joinLinesIn for a value that cannot be changed in place.
func withJoinedLines(v reflect.Value) reflect.Value {
	out := reflect.New(v.Type()).Elem()
	out.Set(v)
	joinLinesIn(out)
	return out
}
