package traffic

import (
	"sync"
	"testing"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/nodetest"
)

func TestSpeedLimitFollowsTheDevice(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "a tag, a failover, a restart and its own limit", 2, 1, func(f *nodetest.Fleet) {
		d, ctx := f.Devices[0], f.T.Context()
		first, second := f.Gateways[0], f.Gateways[1]
		if d.At(f.T, second) == second {
			first, second = second, first
		}
		wantLimited := func(when string, want bool) {
			f.T.Helper()
			time.Sleep(time.Second)
			began := time.Now()
			var pings sync.WaitGroup
			for range 50 { // at 100 kb/s they take a third of a second
				pings.Go(func() { d.Ping(nodetest.Inner, 2*time.Second) })
			}
			pings.Wait()
			if took := time.Since(began); (took > 200*time.Millisecond) != want || took > time.Second {
				f.T.Errorf("%s, the pings took %v", when, took)
			}
		}
		nodetest.Must(second.SetDetails(ctx, api.DetailChange{Devices: []string{d.Name}, Tag: []string{"guest"}}))
		wantLimited("without a limit", false)
		nodetest.Must(second.ChangeSettings(ctx, map[string]string{"download-limits": "guest=100k"}))
		wantLimited("with a limit for its tag", true)
		first.Kill()
		time.Sleep(5 * time.Second)
		wantLimited("after a failover", true)
		second.Stop()
		second.Start()
		f.Wait("the device is back", time.Minute, func() bool { return d.Ping(nodetest.Inner, time.Second) })
		wantLimited("after a restart", true)
		nodetest.Must(second.ChangeSettings(ctx, map[string]string{"download-limits": ""}))
		wantLimited("after the limit was removed", false)
		nodetest.Must(second.ChangeDevice(ctx, d.Name, api.DeviceChange{Details: api.Details{UploadLimit: new("100k")}}))
		wantLimited("with its own limit", true)
	})
}
