package bench

import (
	"strings"
	"testing"

	"gatemesh/node/api"
)

func TestCapacityLeavesRoom(t *testing.T) {
	serving := func(capacity, sessions int) api.Gateway {
		return api.Gateway{State: api.Alive, Serving: true, Capacity: capacity, Sessions: sessions}
	}
	drained := serving(5000, 0)
	drained.Draining = true
	three := []api.Gateway{serving(1000, 50), serving(2000, 50), serving(1000, 0), drained}
	const large = "100.64.0.0/12"
	for _, c := range []struct {
		name     string
		gateways []api.Gateway
		devices  int
		pool     string
		asked    int
		want     int
		limit    roomLimit
	}{
		{"enough room", three, 100, large, 1710, 1710, noLimit},
		{"without the largest gateway", three, 100, large, 10_000, 1710, capacityLimit},
		{"devices that are offline", three, 1000, large, 10_000, 900, capacityLimit},
		{"more sessions than devices", three, 0, large, 10_000, 1710, capacityLimit},
		{"no room", three, 2500, large, 10_000, 0, capacityLimit},
		{"one gateway", three[:1], 100, large, 10_000, 810, capacityLimit},
		{"a small pool", three, 153, "10.7.0.0/24", 10_000, 90, poolLimit},
	} {
		t.Run(c.name, func(t *testing.T) {
			cluster := &Cluster{members: c.gateways, status: api.Status{Devices: c.devices, Pool: c.pool}}
			cfg, limit := cluster.fit(Config{Kind: Capacity, Devices: c.asked, From: c.asked})
			if cfg.Devices != c.want {
				t.Errorf("fit allows %d devices, want %d", cfg.Devices, c.want)
			}
			if cfg.From != c.want {
				t.Errorf("the first trial has %d devices, want %d", cfg.From, c.want)
			}
			if limit != c.limit {
				t.Errorf("limited by %q, want %q", limit, c.limit)
			}
		})
	}
}

func TestOnlyRunningCapacityIsLowered(t *testing.T) {
	if cfg, _ := new(Cluster).fit(Config{Kind: Connect, Devices: 5}); cfg.Devices != 5 {
		t.Errorf("connect has %d devices, want 5", cfg.Devices)
	}
	temporary := &Cluster{own: new(processes)}
	if cfg, _ := temporary.fit(Config{Kind: Capacity, Devices: 5}); cfg.Devices != 5 {
		t.Errorf("a temporary cluster gets %d devices, want 5", cfg.Devices)
	}
}

func TestResultNamesTheRoomLimit(t *testing.T) {
	res := conclude([]Trial{{Devices: 90}}, true, poolLimit)
	if res.LimitedBy != "pool" {
		t.Errorf("LimitedBy = %q, want pool", res.LimitedBy)
	}
	if strings.Contains(res.Summary, "--devices") {
		t.Errorf("the summary advises more devices: %s", res.Summary)
	}
}
