package api

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"reflect"
	"strconv"

	fastjson "github.com/segmentio/encoding/json"
)

// piece is how many items of a list are encoded at a time.
const piece = 128

// WriteJSON writes the same bytes as a [json.Encoder]. A long list goes out in pieces, so that it is never in memory as a
// whole, and its reader can begin. After an error a part may have been written.
func WriteJSON(w io.Writer, v any) error {
	list := reflect.ValueOf(v)
	if list.Kind() != reflect.Slice || list.Len() <= piece || list.Type().Name() != "" || list.Type().Elem().Kind() != reflect.Struct {
		return json.NewEncoder(w).Encode(v)
	}
	var b []byte
	for from := 0; from < list.Len(); from += piece {
		to := min(from+piece, list.Len())
		var err error
		if b, err = appendJSON(b[:0], list.Slice(from, to).Interface()); err != nil {
			return err
		}
		if from > 0 {
			b[0] = ','
		}
		if to < list.Len() {
			b = b[:len(b)-len("]")]
		} else {
			b = append(b, '\n')
		}
		if _, err := w.Write(b); err != nil {
			return err
		}
	}
	return nil
}

// appendJSON leaves only devices to the faster library: a test compares its bytes for them, and it knows no "omitzero".
func appendJSON(b []byte, list any) ([]byte, error) {
	if _, ok := list.([]Device); ok {
		return fastjson.Append(b, list, fastjson.EscapeHTML|fastjson.SortMapKeys)
	}
	return json.Marshal(list)
}

// readDevices is answer for a list of devices, and returns its TotalHeader, too.
func readDevices(resp *http.Response) ([]Device, int, error) {
	defer resp.Body.Close()
	const mostExpected = 100_000
	total, _ := strconv.Atoi(resp.Header.Get(TotalHeader))
	devices, err := appendDevices(make([]Device, 0, min(max(total, 0), mostExpected)), io.LimitReader(resp.Body, maxAnswer))
	if err != nil {
		return nil, 0, fmt.Errorf("answer of the gateway: %w", err)
	}
	return devices, total, nil
}

// appendDevices decodes a list while the gateway still writes it, with a library that takes a quarter of the standard one's
// time. It cuts the text where a device seems to end; if what precedes is no list, the guess was wrong and it reads on.
func appendDevices(devices []Device, r io.Reader) ([]Device, error) {
	const step = 64 << 10
	var text bytes.Buffer
	var some []Device
	decode := func(b []byte) error {
		clear(some[:cap(some)]) // the decoder would reuse the slices in them
		unmarshal := fastjson.Unmarshal
		if len(b) > 4*step { // it has no limit for nesting, and would overflow the stack
			unmarshal = json.Unmarshal
		}
		err := unmarshal(b, &some)
		if err == nil {
			if bytes.IndexByte(b, '\\') >= 0 { // JSON has no line feed without an escape, and long lists are slow to walk
				joinLines(&some)
			}
			devices = append(devices, some...)
		}
		return err
	}
	for cuts := true; ; {
		if _, err := io.CopyN(&text, r, step); errors.Is(err, io.EOF) {
			err = decode(text.Bytes())
			return devices, err
		} else if err != nil {
			return nil, err
		}
		b := text.Bytes()
		if i := bytes.LastIndex(b[len(b)-step:], []byte(`},{"name":`)); cuts && i >= 0 {
			comma := len(b) - step + i + 1
			b[comma] = ']'
			cuts = decode(b[:comma+1]) == nil
			if b[comma] = ','; cuts {
				b[comma] = '['
				text.Next(comma)
			}
		}
	}
}
