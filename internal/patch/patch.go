// Package patch works on partial descriptions of a resource: the request that changes it, and its table in a
// configuration file. Such a struct has the resource's fields under the same names, and omits a field by its zero value.
// So a field that can be set to zero is a pointer or a slice.
package patch

import (
	"cmp"
	"fmt"
	"reflect"
	"strconv"
	"strings"
)

// Apply copies the fields that the struct src does not omit into the struct to which dst points. Either of two fields
// may be a pointer to the type of the other. Apply panics if dst lacks a field, which is a mistake of the program.
func Apply(dst, src any) { copyFields(dst, src, reflect.TypeOf(src)) }

// Take is like Apply, but copies only the fields that dst has. It panics if src lacks one of them.
func Take(dst, src any) { copyFields(dst, src, reflect.TypeOf(dst).Elem()) }

func copyFields(dst, src any, fieldsOf reflect.Type) {
	for field := range fieldsOf.Fields() {
		to := reflect.ValueOf(dst).Elem().FieldByName(field.Name)
		from := reflect.ValueOf(src).FieldByName(field.Name)
		if !to.IsValid() || !from.IsValid() {
			panic(fmt.Sprintf("%T or %T has no field %s", dst, src, field.Name))
		}
		if !from.IsZero() {
			allocated(to).Set(reflect.Indirect(from))
		}
	}
}

// allocated returns v. If v is a pointer, it makes v point to a new value, and returns that.
func allocated(v reflect.Value) reflect.Value {
	if v.Kind() != reflect.Pointer {
		return v
	}
	v.Set(reflect.New(v.Type().Elem()))
	return v.Elem()
}

// Field is a field of a struct. The tag "default" gives its default, unless that is zero.
type Field struct {
	Name string // from the tag "toml"
	Tag  reflect.StructTag

	value reflect.Value
}

// Fields returns the fields of the struct to which p points.
func Fields(p any) (all []Field) {
	for field, value := range reflect.ValueOf(p).Elem().Fields() {
		name, _, _ := strings.Cut(field.Tag.Get("toml"), ",")
		all = append(all, Field{Name: name, Tag: field.Tag, value: value})
	}
	return all
}

// Equal reports whether all fields of the structs to which a and b point have the same Text.
func Equal[T any](a, b *T) bool {
	others := Fields(b)
	for i, f := range Fields(a) {
		if f.Text() != others[i].Text() {
			return false
		}
	}
	return true
}

// Text returns the field's value, or else its default. A list is separated by commas. The text of false is empty.
func (f Field) Text() string {
	v := reflect.Indirect(f.value)
	var words []string
	switch {
	case !v.IsValid(), v.IsZero():
	case v.Kind() == reflect.Slice:
		for _, element := range v.Seq2() {
			words = append(words, fmt.Sprint(element))
		}
	default:
		words = []string{fmt.Sprint(v)}
	}
	return cmp.Or(strings.Join(words, ","), f.Tag.Get("default"))
}

// IsOmitted reports whether the field has its zero value.
func (f Field) IsOmitted() bool { return f.value.IsZero() }

// IsDefault reports whether the field is omitted or states its default.
func (f Field) IsDefault() bool { return f.Text() == f.Tag.Get("default") }

// Omit gives the field its zero value.
func (f Field) Omit() { f.value.SetZero() }

// Reset makes the field state its default.
func (f Field) Reset() {
	byDefault := f.Tag.Get("default")
	switch v := allocated(f.value); v.Kind() {
	case reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 0, 0))
	case reflect.String:
		v.SetString(byDefault)
	case reflect.Int:
		n, _ := strconv.Atoi(byDefault) // 0 without a tag
		v.SetInt(int64(n))
	}
}
