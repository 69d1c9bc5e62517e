package service

import (
	"strconv"
	"testing"
	"time"

	"gatemesh/cluster"
)

func TestOldestRemovalIsForgotten(t *testing.T) {
	var r removedDevices
	now := time.Now()
	for i := range maxRemoved + 1 {
		r.add(cluster.RemovedDevice{Device: cluster.Device{Name: strconv.Itoa(i), Key: cluster.Key{byte(i), byte(i >> 8)}}}, now)
	}
	_, first := r.find("0", now)
	if _, second := r.find("1", now); first || !second {
		t.Errorf("the first is remembered: %t, the second: %t", first, second)
	}
}
