package failover

import (
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/nodetest"
)

// A busy device causes commits only when it renews its keys, every two minutes: one commit for the clock's ceiling, and one for the
// device's timestamp.
func TestBusyDeviceRarelyWritesToDisk(t *testing.T) {
	testenv.SkipUnlessLong(t, "it waits for several rekeys")
	t.Parallel()
	nodetest.WithFleet(t, "single gateway", 1, 1, func(f *nodetest.Fleet) {
		store := f.Last().Store()
		time.Sleep(5 * time.Second)
		_, before := store.Usage()
		for end := time.Now().Add(150 * time.Second); time.Now().Before(end); time.Sleep(250 * time.Millisecond) {
			for range 20 {
				wantReply(f.T, f.Devices[0])
			}
		}
		if _, after := store.Usage(); after-before > 2 {
			f.T.Errorf("%d commits in 150 s, want at most 2", after-before)
		}
	})
}

// The timestamps of the gateway's initiations must not go back after a restart, so each initiation raises the clock's ceiling on disk.
func TestInitiationsRaiseClockCeiling(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "single gateway", 1, 1, func(f *nodetest.Fleet) {
		store := f.Last().Store()
		wantReply(f.T, f.Devices[0])
		f.Devices[0].Close() // the reply stays unacknowledged, so after 15 s the gateway sends an initiation every 5 s
		time.Sleep(12 * time.Second)
		_, before := store.Usage()
		time.Sleep(20 * time.Second)
		if _, after := store.Usage(); after-before < 3 {
			f.T.Errorf("%d commits during four initiations, want at least 3", after-before)
		}
	})
}

// A device that changes its address every second causes a few commits at once, and then one a minute. Its last address is saved.
func TestRoamingDeviceRarelyWritesToDisk(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "single gateway", 1, 1, func(f *nodetest.Fleet) {
		store := f.Last().Store()
		d := f.Devices[0]
		time.Sleep(5 * time.Second)
		_, before := store.Usage()
		for range 30 {
			d.Move(d.Addr.Next(), "")
			f.RepliesWithin(time.Second, d)
			time.Sleep(time.Second)
		}
		time.Sleep(40 * time.Second)
		if _, after := store.Usage(); after-before > 4 {
			f.T.Errorf("%d commits in 70 s, want at most 4", after-before)
		}
		if route := nodetest.Must(store.LastRoutes())[f.Row(d).Device]; route.Endpoint.Addr() != d.Addr {
			f.T.Errorf("stored %v, but the device is at %v", route.Endpoint, d.Addr)
		}
	})
}
