package failover

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/node/nodetest"
)

// A gateway that has been the only one for long loses no packet, when it is alone or when another joins. The newcomer
// gets the sessions from before, and takes them over as fast as in any pair.
func TestJoinEndsSingleGatewayMode(t *testing.T) {
	t.Parallel()
	failover := func(alone time.Duration) (gap time.Duration) {
		synctest.Test(t, func(t *testing.T) {
			w := nodetest.New(t, 1801)
			a, b := w.Gateway(1, "a"), w.Gateway(2, "b")
			a.Start()
			w.WaitReady(10*time.Second, a)
			time.Sleep(alone)
			var devices []*nodetest.Device
			for i := range 3 {
				devices = append(devices, w.Device(i+1, fmt.Sprint("d", i), a, a))
			}
			time.Sleep(time.Second)
			stop := nodetest.PingSteadily(devices)
			time.Sleep(7 * time.Second)
			b.Start(standby)
			w.WaitReady(10*time.Second, a, b)
			time.Sleep(2 * time.Second)
			if lost, _ := stop(); lost > 0 || w.Logged("process was suspended") > 0 {
				t.Errorf("alone for %v: %d pings were lost, or the rest was taken for a stall", alone, lost)
			}

			stop = nodetest.PingSteadily(devices)
			a.Disconnect()
			time.Sleep(4 * time.Second)
			_, gap = stop()
			for _, d := range devices {
				if d.At(t, a, b) != b || !d.Ping(nodetest.Inner, time.Second) {
					t.Errorf("alone for %v: %s was not taken over", alone, d.Name)
				}
			}
		})
		return gap
	}
	if soon, late := failover(0), failover(time.Hour); max(soon, late) > time.Second {
		t.Errorf("devices waited %v, and %v after an hour alone", soon, late)
	}
}
