package core

import (
	"testing"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/vpn"
)

const manyDevices = 3*sweepBatch + 10

func numberedKey(i int) model.Key { return model.Key{byte(i), byte(i >> 8), 1} }

func TestProxiesAreReviewedInParts(t *testing.T) {
	l := newLoneCore()
	for i := range manyDevices {
		l.device(numberedKey(i)).invited = &vpn.Route{Proxy: gateway.ID{3}}
	}
	visits := map[model.Key]int{}
	inStep := 0
	l.read.Activity = func(k model.Key) vpn.Activity { // see lacksMapping
		visits[k]++
		inStep++
		return vpn.Activity{}
	}
	l.meshEvent(mesh.Up, mesh.Member{ID: gateway.ID{2}, Status: mesh.Alive})
	for end := l.clock.Add(ChannelReview * 3 / 2); l.Due().Before(end); {
		l.clock = l.Due()
		inStep = 0
		l.input(Tick{})
		if inStep > sweepBatch {
			t.Errorf("one step has visited %d devices, want at most %d", inStep, sweepBatch)
		}
	}
	for i := range manyDevices {
		if n := visits[numberedKey(i)]; n != 1 {
			t.Fatalf("device %d was visited %d times, want once", i, n)
		}
	}
}

func TestSweepSkipsNoDeviceWhileOthersAreForgotten(t *testing.T) {
	l := newLoneCore()
	for i := range manyDevices {
		l.device(numberedKey(i)) // holds nothing
		l.input(SessionEvent{Kind: vpn.Confirmed, Device: numberedKey(manyDevices + i), At: l.clock})
	}
	var pass Sweep
	seen := map[model.Key]int64{}
	l.LastTransitions(&pass, seen)
	l.pass(tidyInterval + time.Second)
	for !pass.Done() {
		l.LastTransitions(&pass, seen)
	}
	if len(seen) != manyDevices {
		t.Errorf("the pass has found %d devices with a session, want %d", len(seen), manyDevices)
	}
	if len(l.all) != manyDevices || l.devices.Len() != manyDevices {
		t.Errorf("the core lists %d devices and finds %d by key, want %d", len(l.all), l.devices.Len(), manyDevices)
	}
}
