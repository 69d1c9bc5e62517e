package api

import (
	"reflect"
	"testing"
)

// Requests and files reach a resource through package patch, by the names of the fields. So a field that one of the three
// types lacks could not be changed, or would not be exported.
func TestRequestsAndFilesHaveAllFields(t *testing.T) {
	for _, types := range [][]reflect.Type{
		{reflect.TypeFor[NewNetwork](), reflect.TypeFor[NetworkChange](), reflect.TypeFor[ConfigNetwork]()},
		{reflect.TypeFor[NewReceiver](), reflect.TypeFor[ReceiverChange](), reflect.TypeFor[ConfigReceiver]()},
	} {
		resource := types[0]
		for _, partial := range types[1:] {
			if partial.NumField() != resource.NumField() {
				t.Errorf("%v has %d fields, want the %d of %v", partial, partial.NumField(), resource.NumField(), resource)
			}
			for want := range resource.Fields() {
				got, _ := partial.FieldByName(want.Name)
				if got.Type != want.Type && got.Type != reflect.PointerTo(want.Type) {
					t.Errorf("%v.%s has the type %v, want %v or a pointer to it", partial, want.Name, got.Type, want.Type)
				}
			}
		}
	}
}
