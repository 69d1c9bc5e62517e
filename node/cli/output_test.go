package cli

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"gatemesh/node/api"
)

// wantText fails unless the text that what has printed or returned contains each part.
func wantText(t *testing.T, what, text string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(text, part) {
			t.Errorf("%s lacks %q:\n%s", what, part, text)
		}
	}
}

// The table shows the columns that are in use or that it is sorted by, as far as they fit in 100 characters.
func TestDeviceTable(t *testing.T) {
	plain := api.Device{
		Name: "annas-laptop", ID: strings.Repeat("k", 44), Enabled: true, Addresses: []string{"100.127.255.254"},
		Gateway: "frankfurt-1", Endpoint: "203.0.113.200:51820", LastSeen: new(time.Now().Add(-time.Hour)),
	}
	ours := plain
	ours.Client = &api.DeviceClient{Version: "v0.1.0"}
	full := plain
	full.Tags = []string{"staff", "berlin"}
	full.Note = new(strings.Repeat("n", 80))
	for _, tt := range []struct {
		name   string
		device api.Device
		sort   string
		wide   bool
		want   string
	}{
		{name: "plain", device: plain, want: "NAME ADDRESS GATEWAY SEEN RATE ENDPOINT"},
		{name: "by traffic", device: plain, sort: "-traffic", want: "NAME ADDRESS GATEWAY RECEIVED SENT SEEN RATE ENDPOINT"},
		{name: "by version", device: ours, sort: "version", want: "NAME ADDRESS GATEWAY VERSION SEEN RATE ENDPOINT"},
		{name: "long note", device: full, want: "NAME ADDRESS GATEWAY SEEN RATE TAGS …"},
		{name: "wide", device: full, wide: true, want: "NAME ADDRESS GATEWAY SEEN RATE TAGS NOTE ENDPOINT LOSS RTT RECEIVED SENT ID"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			var out strings.Builder
			if err := printDevices(&out, []api.Device{tt.device}, time.Now(), tt.sort, tt.wide); err != nil {
				t.Fatalf("printDevices: %v", err)
			}
			header, row, _ := strings.Cut(strings.TrimSpace(out.String()), "\n")
			if got := strings.Join(strings.Fields(header), " "); got != tt.want {
				t.Errorf("printDevices prints the columns %s, want %s", got, tt.want)
			}
			if !tt.wide && len(row) > 100 {
				t.Errorf("printDevices prints a row of %d bytes, want at most 100:\n%s", len(row), &out)
			}
		})
	}
}

func BenchmarkDeviceTable(b *testing.B) {
	devices := make([]api.Device, 20_000)
	for i := range devices {
		devices[i] = api.Device{Name: fmt.Sprint("device-", i), ID: fmt.Sprintf("%044d", i)}
	}
	for _, width := range []int{0, 40} {
		b.Run(fmt.Sprint("width=", width), func(b *testing.B) {
			for b.Loop() {
				if err := printDevices(&tableBuffer{width: width}, devices, time.Now(), "", false); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}
