package admin

import (
	"fmt"
	"testing"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

// A refusal would have its command delete the files of devices that the other one goes on to add.
func TestBatchTwiceAtOnce(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "it is resumed while it still runs", 1, 0, func(f *nodetest.Fleet) {
		var b api.DeviceBatch
		for i := range 400 {
			_, key := vpntest.NewKey()
			b.Devices = append(b.Devices, api.BatchDevice{Name: fmt.Sprint("d", i), PublicKey: cluster.KeyString(key)})
		}
		plan, err := f.Last().PlanDevices(f.T.Context(), b)
		if err != nil {
			f.T.Fatal(err)
		}
		var both errgroup.Group
		for range 2 {
			both.Go(func() error { return f.Last().AddDevices(f.T.Context(), plan.Batch) })
		}
		if err := both.Wait(); err != nil {
			f.T.Error(err)
		}
	})
}
