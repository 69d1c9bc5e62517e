package api

import (
	"bytes"
	"encoding/json"
	"errors"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"
)

// anyDevice fills every field, also those that are added later.
var anyDevice = rapid.MakeCustom[Device](rapid.MakeConfig{Types: map[reflect.Type]*rapid.Generator[any]{
	reflect.TypeFor[string]():       rapid.OneOf(rapid.String(), rapid.SampledFrom([]string{`},{"name":`, "<\b\f\u2028\x7f\xff&>"})).AsAny(),
	reflect.TypeFor[time.Time]():    rapid.Map(rapid.Int64(), func(ns int64) time.Time { return time.Unix(0, ns).UTC() }).AsAny(),
	reflect.TypeFor[netip.Prefix](): rapid.Map(rapid.SampledFrom([]string{"10.0.0.0/8", "fd00::/64"}), netip.MustParsePrefix).AsAny(),
}})

// TestLongLists: pieces and the faster library change nothing.
func TestLongLists(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		n := rapid.SampledFrom([]int{0, 1, piece, piece + 1, 2 * piece}).Draw(t, "devices")
		devices := slices.Repeat(rapid.SliceOfN(anyDevice, 3, 3).Draw(t, "some"), n)[:n]
		var got, want bytes.Buffer
		for _, list := range []any{make([]Setting, n), devices} {
			got.Reset()
			want.Reset()
			if WriteJSON(&got, list) != nil || json.NewEncoder(&want).Encode(list) != nil || !bytes.Equal(got.Bytes(), want.Bytes()) {
				t.Fatalf("got %.2000s, want %.2000s", &got, &want)
			}
		}
		read, err := appendDevices([]Device{}, &got)
		devices = nil
		err = errors.Join(err, json.Unmarshal(want.Bytes(), &devices))
		if joinLines(&devices); err != nil || !reflect.DeepEqual(read, devices) {
			t.Fatalf("read %d devices that differ from the %d: %v", len(read), n, err)
		}
	})
}

// A newer version's device may hold a list that looks like one of devices. A list that breaks off is an error.
func TestOddDeviceLists(t *testing.T) {
	const n = 1000
	device := `{"name":"a","parts":[` + strings.Repeat(`{"name":"b"},`, 20) + `{"name":"b"}]}`
	if got, err := appendDevices(nil, strings.NewReader("["+strings.Repeat(device+",", n-1)+device+"]")); err != nil || len(got) != n {
		t.Errorf("%d devices, want %d: %v", len(got), n, err)
	}
	for _, text := range []string{"", "[", "[" + strings.Repeat(`{"name":"a"},`, 10*n) + `{"name":"a"}`} {
		if _, err := appendDevices(nil, strings.NewReader(text)); err == nil {
			t.Errorf("%d bytes without an end are a list", len(text))
		}
	}
}

func FuzzDeviceList(f *testing.F) {
	f.Add(`[{"name":"a","addresses":["10.0.0.2"],"networks":["10.0.0.0/8"],"since":"2026-01-02T03:04:05Z","reach":{"failures":[{}]}}]`)
	f.Fuzz(func(_ *testing.T, text string) { _, _ = appendDevices(nil, strings.NewReader(text)) })
}
