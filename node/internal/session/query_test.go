package session

import (
	"slices"
	"testing"

	"gatemesh/cluster/model"
)

func TestLatestDevicesOmitTheOldest(t *testing.T) {
	times := map[model.Key]int64{}
	for i := range maxLatestDevices + 1 {
		times[model.Key{byte(i), byte(i >> 8)}] = int64(i)
	}
	latest := latestDevices(times)
	if len(latest) != maxLatestDevices {
		t.Errorf("latestDevices returns %d devices, want %d", len(latest), maxLatestDevices)
	}
	if slices.Contains(latest, model.Key{}) {
		t.Error("latestDevices returns the oldest device")
	}
}
