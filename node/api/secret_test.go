package api

import (
	"reflect"
	"strings"
	"testing"
)

// Each preshared key in a response that could be cached makes HasSecret true, however deep the field is.
func TestResponsesDeclareSecrets(t *testing.T) {
	found := 0
	for _, op := range All {
		if !op.Idempotent || op.Out == nil {
			continue
		}
		if HasSecret(reflect.Zero(op.Out).Interface()) {
			t.Errorf("%s: an empty response has a secret", op)
		}
		for path, v := range withPresharedKey(t, op.Out, op.Out.String()) {
			found++
			if !HasSecret(v.Interface()) {
				t.Errorf("%s: HasSecret misses %s", op, path)
			}
		}
	}
	if found == 0 {
		t.Error("no response has a preshared key")
	}
}

// withPresharedKey returns a value of a type for each place in it that holds a preshared key, by the path of that
// place. In each value only that key is set.
func withPresharedKey(t *testing.T, of reflect.Type, path string) map[string]reflect.Value {
	all := map[string]reflect.Value{}
	switch of.Kind() {
	case reflect.Interface:
		if !strings.Contains(path, "ImportPlan.Obstacle.Fields.") { // only a refused conditional edit sets Fields
			t.Errorf("%s can hold anything, even a secret", path)
		}
	case reflect.String:
		if strings.HasSuffix(path, ".PresharedKey") {
			all[path] = reflect.ValueOf("key").Convert(of)
		}
	case reflect.Struct:
		for f := range of.Fields() {
			if !f.IsExported() && !f.Anonymous {
				continue
			}
			for path, field := range withPresharedKey(t, f.Type, path+"."+f.Name) {
				all[path] = reflect.New(of).Elem()
				all[path].FieldByIndex(f.Index).Set(field)
			}
		}
	case reflect.Pointer, reflect.Slice, reflect.Map:
		for path, element := range withPresharedKey(t, of.Elem(), path) {
			all[path] = containing(of, element)
		}
	}
	return all
}

// containing returns a pointer, slice or map with one element.
func containing(of reflect.Type, element reflect.Value) reflect.Value {
	switch of.Kind() {
	case reflect.Slice:
		return reflect.Append(reflect.Zero(of), element)
	case reflect.Map:
		m := reflect.MakeMap(of)
		m.SetMapIndex(reflect.Zero(of.Key()), element)
		return m
	}
	p := reflect.New(of.Elem())
	p.Elem().Set(element)
	return p
}
