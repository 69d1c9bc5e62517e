package devices

import (
	"fmt"
	"testing"
	"time"

	"gatemesh/vpn"
)

func TestLineOfPings(t *testing.T) {
	text := func(loss *float64) string {
		if loss == nil {
			return "unknown"
		}
		return fmt.Sprintf("%.2f", *loss)
	}
	for _, c := range []struct {
		name            string
		pings, answered int
		upload          vpn.Quality
		want            string // upload, download, round trip
	}{
		{"no pings", 0, 0, vpn.Quality{}, "unknown unknown 0s"},
		{"too few pings", minPings - 1, 5, vpn.Quality{Expected: 10}, "0.00 unknown 30ms"},
		{"a good line", 50, 50, vpn.Quality{Expected: 10}, "0.00 0.00 30ms"},
		{"loss towards the device", 50, 40, vpn.Quality{Expected: 10}, "0.00 0.20 30ms"},
		{"loss from the device", 50, 40, vpn.Quality{Expected: 10, Lost: 2}, "0.20 0.00 30ms"},
		{"loss in both directions", 50, 20, vpn.Quality{Expected: 10, Lost: 2}, "0.20 0.50 30ms"},
		{"lucky pings", 50, 50, vpn.Quality{Expected: 10, Lost: 2}, "0.20 0.00 30ms"},
		{"a firewall", 50, 0, vpn.Quality{Expected: 10}, "0.00 unknown 0s"},
	} {
		samples := make([]pingSample, c.pings)
		for i := range samples {
			samples[i] = pingSample{roundTrip: pingWait, upload: c.upload}
			if i < c.answered {
				samples[i].answered, samples[i].roundTrip = true, 30*time.Millisecond
			}
		}
		l := lineOf(samples)
		if got := fmt.Sprint(text(l.UploadLoss), " ", text(l.DownloadLoss), " ", l.RoundTrip); got != c.want {
			t.Errorf("lineOf(%s) = %s, want %s", c.name, got, c.want)
		}
	}
}
