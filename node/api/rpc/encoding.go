package rpc

import (
	"encoding/json"
	"encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"errors"
	"io"
	"iter"
	"reflect"

	"gatemesh/internal/fault"
	"gatemesh/node/api"
)

// responseOptions encode as encoding/json does, but give each [api.Advised] the member "advice".
var responseOptions = jsonv2.JoinOptions(
	json.DefaultOptionsV1(),
	jsonv2.WithMarshalers(jsonv2.MarshalToFunc(encodeAdvised)),
)

// marshal returns the JSON of a response.
func marshal(v any) ([]byte, error) { return jsonv2.Marshal(v, responseOptions) }

// writeResponse writes the JSON of a response, and a line feed.
func writeResponse(w io.Writer, v any) error {
	b, err := marshal(v)
	if err != nil {
		return err
	}
	_, err = w.Write(append(b, '\n'))
	return err
}

// writeList is like writeResponse for a slice of the items, but writes the text as it grows. After an error, the text
// lacks its end, and so is not valid JSON.
func writeList[T any](w io.Writer, items iter.Seq[T]) error {
	enc := jsontext.NewEncoder(w, responseOptions)
	if err := enc.WriteToken(jsontext.BeginArray); err != nil {
		return err
	}
	for item := range items {
		if err := jsonv2.MarshalEncode(enc, &item); err != nil {
			return err
		}
	}
	return enc.WriteToken(jsontext.EndArray)
}

// encodeAdvised writes the fields of v, followed by the parts of its hint.
func encodeAdvised(enc *jsontext.Encoder, v api.Advised) error {
	parts := fault.Split(v.Advice())
	if parts == nil {
		return errors.ErrUnsupported // selects the default encoding
	}
	fields := reflect.ValueOf(v) // package json always passes a pointer
	both := reflect.New(reflect.StructOf([]reflect.StructField{
		{Name: "Fields", Type: fields.Type(), Tag: `json:",embed"`},
		api.AdviceField,
	})).Elem()
	both.Field(0).Set(fields)
	both.Field(1).Set(reflect.ValueOf(parts))
	return jsonv2.MarshalEncode(enc, both.Interface())
}
