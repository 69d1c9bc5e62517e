package cli

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"gatemesh/node/api"
)

func TestDeviceTable(t *testing.T) {
	plain := api.Device{
		Name: "annas-laptop", ID: strings.Repeat("k", 44), Enabled: true, Addresses: []string{"100.127.255.254"},
		Gateway: "frankfurt-1", Endpoint: "203.0.113.200:51820", LastSeen: new(time.Now().Add(-time.Hour)),
	}
	ours := plain
	ours.Client = &api.DeviceClient{Version: "v0.1.0"}
	full := plain
	full.Tags, full.Note = []string{"staff", "berlin"}, new(strings.Repeat("n", 80))
	for _, tt := range []struct {
		device api.Device
		sort   string
		wide   bool
		want   string
	}{
		{plain, "", false, "NAME ADDRESS GATEWAY SEEN RATE ENDPOINT"},
		{plain, "-traffic", false, "NAME ADDRESS GATEWAY RECEIVED SENT SEEN RATE ENDPOINT"},
		{ours, "version", false, "NAME ADDRESS GATEWAY VERSION SEEN RATE ENDPOINT"},
		{full, "", false, "NAME ADDRESS GATEWAY SEEN RATE TAGS …"},
		{full, "", true, "NAME ADDRESS GATEWAY SEEN RATE TAGS NOTE ENDPOINT LOSS RTT RECEIVED SENT ID"},
	} {
		var out strings.Builder
		err := printDevices(&out, []api.Device{tt.device}, time.Now(), tt.sort, tt.wide)
		header, row, _ := strings.Cut(strings.TrimSpace(out.String()), "\n")
		if err != nil || strings.Join(strings.Fields(header), " ") != tt.want || (!tt.wide && len(row) > 100) {
			t.Errorf("want %s in 100 columns; error %v:\n%s", tt.want, err, &out)
		}
	}
}

func BenchmarkDeviceTable(b *testing.B) {
	devices := make([]api.Device, 20_000)
	for i := range devices {
		devices[i].Name, devices[i].ID = fmt.Sprint("device-", i), fmt.Sprintf("%044d", i)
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
