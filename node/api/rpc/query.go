package rpc

import (
	"fmt"
	"net/url"
	"reflect"
	"strconv"
	"strings"
	"time"

	"gatemesh/internal/fault"
)

// maxParameter bounds a value in a query, in bytes.
const maxParameter = 8 << 10

// decodeQuery fills the fields with the tag "query" in the struct that q points to: strings, booleans, times and
// counts.
func decodeQuery(values url.Values, q any) (err error) {
	v := reflect.ValueOf(q).Elem()
	for _, f := range reflect.VisibleFields(v.Type()) {
		name := f.Tag.Get("query")
		text := values.Get(name)
		want := ""
		if name == "" || text == "" {
			continue
		}
		switch p := v.FieldByIndex(f.Index).Addr().Interface().(type) {
		case *string:
			*p = text
			if len(text) > maxParameter {
				want = fmt.Sprintf("at most %d bytes", maxParameter)
			}
		case *bool:
			if *p, err = strconv.ParseBool(text); err != nil {
				want = "true or false"
			}
		case *int:
			if *p, err = strconv.Atoi(text); err != nil || *p < 0 {
				want = "a number from 0"
			}
		case *time.Time:
			if *p, err = time.Parse(time.RFC3339, text); err != nil {
				want = "a time such as 2006-01-02T15:04:05Z"
			}
		}
		if want != "" {
			return fault.Errorf(fault.Invalid, "give "+want, "the parameter %s is malformed", name)
		}
	}
	return nil
}

// encodeQuery is the reverse of decodeQuery.
func encodeQuery(q any) string {
	values := url.Values{}
	v := reflect.ValueOf(q)
	for _, f := range reflect.VisibleFields(v.Type()) {
		name := f.Tag.Get("query")
		field := v.FieldByIndex(f.Index)
		if name == "" || field.IsZero() {
			continue
		}
		values.Set(name, fmt.Sprint(field))
		if t, ok := field.Interface().(time.Time); ok {
			values.Set(name, t.Format(time.RFC3339Nano))
		}
	}
	return values.Encode()
}

// ParseSpan is like [time.ParseDuration], but also accepts days ("7d") and rejects negative durations.
func ParseSpan(text string) (time.Duration, bool) {
	if days, ok := strings.CutSuffix(text, "d"); ok {
		n, err := strconv.ParseUint(days, 10, 16)
		return time.Duration(n) * 24 * time.Hour, err == nil
	}
	d, err := time.ParseDuration(text)
	return d, err == nil && d >= 0
}
