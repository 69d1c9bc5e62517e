package admin

import (
	"testing"

	"gatemesh/node/api"
	"gatemesh/node/nodetest"
)

func TestClusterKeysAreNoDeviceKeys(t *testing.T) {
	t.Parallel()
	nodetest.WithAnna(t, func(t *testing.T, _ *nodetest.World, g, _ *nodetest.Gateway, anna api.NewLogin) {
		ctx := t.Context()
		file := nodetest.Must(g.AddDevice(ctx, api.NewDevice{Name: "first", PublicKey: nodetest.NewPublicKey()}))
		for _, key := range []string{file.PublicKey, file.Backups[0].PublicKey} {
			config := api.Config{Devices: []api.ConfigDevice{{Name: "filed", Key: key}}}
			for what, err := range map[string]error{
				"add":   nodetest.ErrorOf(g.AddDevice(ctx, api.NewDevice{Name: "second", PublicKey: key})),
				"own":   nodetest.ErrorOf(g.AddOwnDevice(api.WithCaller(ctx, anna.Caller), api.NewOwnDevice{Name: "pc", PublicKey: key})),
				"rekey": nodetest.ErrorOf(g.RekeyDevice(ctx, "first", api.NewKey{PublicKey: key})),
				"batch": nodetest.ErrorOf(g.PlanDevices(ctx, api.DeviceBatch{Devices: []api.BatchDevice{{Name: "many", PublicKey: key}}})),
				"file":  nodetest.ErrorOf(g.ApplyConfig(ctx, api.ConfigApply{Merge: true, Config: config})),
			} {
				if !nodetest.Refused(err, "belongs to the cluster") {
					t.Errorf("%s: %v", what, err)
				}
			}
		}
	})
}
