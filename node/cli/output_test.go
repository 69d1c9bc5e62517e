package cli

import (
	"fmt"
	"testing"
	"time"

	"gatemesh/node/api"
)

func BenchmarkDeviceTable(b *testing.B) {
	devices := make([]api.Device, 20_000)
	for i := range devices {
		devices[i].Name, devices[i].ID = fmt.Sprint("device-", i), fmt.Sprintf("%044d", i)
	}
	for _, width := range []int{0, 40} {
		b.Run(fmt.Sprint("width=", width), func(b *testing.B) {
			for b.Loop() {
				if err := printDevices(&tableBuffer{width: width}, devices, time.Now()); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}
