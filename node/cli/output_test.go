package cli

import (
	"bytes"
	"encoding/json"
	"fmt"
	"slices"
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

func FuzzIndenter(f *testing.F) {
	const text = `[{"a":[],"b":{},"c":[[1,-2.5e3],{"d":null}],"e\\":"{[\",:\\\\"},true,""]`
	for piece := range uint8(4) {
		f.Add([]byte(text), piece*piece*piece)
	}
	f.Fuzz(func(t *testing.T, text []byte, piece uint8) {
		var compact, got, want bytes.Buffer
		if json.Compact(&compact, text) != nil || json.Indent(&want, compact.Bytes(), "", "  ") != nil {
			return
		}
		d := indenter{w: &got}
		for b := range slices.Chunk(compact.Bytes(), 1+int(piece)) {
			_, _ = d.Write(b)
		}
		if got.String() != want.String() {
			t.Fatalf("got %s, want %s", &got, &want)
		}
	})
}
