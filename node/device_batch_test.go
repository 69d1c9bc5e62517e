package node_test

import (
	"fmt"
	"testing"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/vpn/vpntest"
)

// A refusal would have its command delete the files of devices that the other one goes on to add.
func TestBatchTwiceAtOnce(t *testing.T) {
	t.Parallel()
	withFleet(t, "it is resumed while it still runs", 1, 0, func(f *fleet) {
		var b api.DeviceBatch
		for i := range 400 {
			_, key := vpntest.NewKey()
			b.Devices = append(b.Devices, api.BatchDevice{Name: fmt.Sprint("d", i), PublicKey: cluster.KeyString(key)})
		}
		plan, err := f.last().PlanDevices(f.t.Context(), b)
		if err != nil {
			f.t.Fatal(err)
		}
		var both errgroup.Group
		for range 2 {
			both.Go(func() error { return f.last().AddDevices(f.t.Context(), plan.Batch) })
		}
		if err := both.Wait(); err != nil {
			f.t.Error(err)
		}
	})
}
