package fleet

import (
	"strings"
	"testing"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/node/api"
)

const day = 24 * time.Hour

func TestSelectRemoved(t *testing.T) {
	now := time.Date(2030, 1, 31, 0, 0, 0, 0, time.UTC)
	removed := func(name string, key byte, ago time.Duration) cluster.RemovedDevice {
		return cluster.RemovedDevice{Device: model.Device{Name: name, Key: model.Key{key}}, Removed: now.Add(-ago)}
	}
	all := []cluster.RemovedDevice{
		removed("till-2", 1, time.Minute), removed("till-1", 2, 2*time.Minute), removed("till-stolen", 3, 9*day), removed("till-1", 4, 10*day),
	}
	for _, tt := range []struct {
		r    api.DeviceRestoration
		want string
	}{
		{api.DeviceRestoration{Devices: []string{"till-*"}}, "the selection also has devices of an earlier removal, which may have been deliberate: till-stolen"},
		{api.DeviceRestoration{Devices: []string{"till-*"}, Since: now.Add(-time.Hour)}, "till-1 till-2"},
		{api.DeviceRestoration{Devices: []string{"till-*"}, Since: now.Add(-30 * day)}, "till-1 till-2 till-stolen"},
		{api.DeviceRestoration{Devices: []string{"till-*"}, Except: []string{"till-stolen"}}, "till-1 till-2"},
		{api.DeviceRestoration{Devices: []string{"till-?", "till-stolen"}}, "till-1 till-2 till-stolen"},
		{api.DeviceRestoration{Devices: []string{model.KeyString(model.Key{4})}}, "till-1"},
		{api.DeviceRestoration{Devices: []string{"till-1"}, Since: now}, "no removed device matches"},
	} {
		selected, err := selectRemoved(all, tt.r)
		var got []string
		for _, d := range selected {
			got = append(got, d.Name)
		}
		if err != nil {
			got = []string{err.Error()}
		}
		if strings.Join(got, " ") != tt.want {
			t.Errorf("selectRemoved(%+v) = %q, want %q", tt.r, got, tt.want)
		}
	}
}
